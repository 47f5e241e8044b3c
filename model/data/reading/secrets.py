"""Replaces unmistakable keys and tokens in a text, and finds the places that may hold other secrets.

A secret is unmistakable if it has a service's prefix, or if it is long and random and its context calls it a secret. A password
that a person chose looks like any other word, and replacing words would damage the data. So such places are only reported.

Every text and message is redacted while it is read. So shards, held-out sets, a trained tokenizer and the default system
prompt all get the same text.

Scanners such as detect-secrets run many patterns on each line, but a dataset of gigabytes is read several times. Here a
pattern is tried only where a plain search has found its beginning. Patterns have a limited length, so the time is linear.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

REDACTED = "REDACTED"
DOUBTFUL = "doubtful"
"""The kind of a place that is reported, but not changed."""
_MAX_MATCH_CHARS = 17_000
_PLACEHOLDER = re.compile(
    r"^[\W_]*$|^\$[a-z_]+$|^[<\[{%].*[>\]}%]$|^\$[({]|^your[-_]|^(password|none|null|true|false|str(ing)?|bytes|bool)\W*$",
    re.IGNORECASE,
)
_CODE = re.compile(
    r"""[a-z_.]+ [(\[] [^!@\#]*  # a call or an index
    | \w+ (\.[a-z_]+)+ [):]*  # an attribute
    | [a-z_]* (?-i:(?<![a-z])|(?=[A-Z])) (pass|pwd|secret|token|key) [a-z_]* [):]*  # api_key or apiKey, but not monkey""",
    re.IGNORECASE | re.VERBOSE,
)
_SECRET_NAME = re.compile(
    r"(password|passwd|passphrase|pwd|secret|(\b|_|db)pass"
    r"|(api|secret|access|private|account|auth|refresh|signing|crypt\w*)[-_ ]?(key|token))$",
    re.IGNORECASE,
)
"""Dictionaries also have keys, and parsers have tokens."""


class _Secret(NamedTuple):
    """Positions in a text. The secret is `start:end`; it was recognised by the larger part `context`."""

    start: int
    end: int
    kind: str
    context: tuple[int, int]


def _looks_random(value: str) -> bool:
    """Random text changes between digits, upper case and lower case more often than names such as Secp256k1PrivateKey."""
    runs = re.findall("[A-Za-z0-9+/_-]{20,}", value)
    changes_often = any(3 * len(re.findall("[A-Z]?[a-z]+|[A-Z]+|[0-9]+", run)) > len(run) for run in runs)
    # Hexadecimal and base32 change less often, but a name in one case would have separators.
    return changes_often or any(map(_may_be_random, re.findall("[a-z0-9]{20,}|[A-Z0-9]{20,}", value)))


def _may_be_random(value: str) -> bool:
    """A weaker test, which is enough for a report."""
    return len(value) >= 16 and " " not in value and len(re.findall("[0-9][A-Za-z]|[A-Z]{2}[a-z]", value)) >= 2


def _classify_key(match: re.Match[str]) -> str:
    """Code that parses keys has their first and last lines too, but no key between them."""
    return "a private key" if re.search("[A-Za-z0-9+/]{40}", match["secret"]) or _looks_random(match["secret"]) else ""


def _classify_token(match: re.Match[str]) -> str:
    is_example = re.search("^[a-z_-]+$|(?i:x{6}|your[-_]|example)", match["secret"])
    return DOUBTFUL if is_example else "an access token"


def _classify_password(match: re.Match[str]) -> str:
    value = match["secret"]
    is_path = "/" in value and re.search(r"\.[a-z]{2,4}$|://", value)
    if _looks_random(value) and not is_path and re.fullmatch(r"[\w+/=.:~-]+", value):
        return "a generated password or key"
    return "" if _PLACEHOLDER.search(value) else DOUBTFUL


def _classify_assignment(match: re.Match[str]) -> str:
    is_random = _looks_random(match["secret"])
    if not _SECRET_NAME.search(match.string, max(match.start() - 12, 0), match.end("name")):
        if is_random and match["name"] == "TOKEN":  # an environment variable, such as BOT_TOKEN
            return _classify_password(match)
        return DOUBTFUL if is_random or _may_be_random(match["secret"]) else ""
    ends_line = match.string[match.end() : match.end() + 1] in "\r\n"
    is_setting = ends_line and match["operator"] != " = " and not re.search(r"[()\[]", match["secret"])
    is_code = not (is_random or is_setting or match["quote"]) and _CODE.fullmatch(match["secret"])
    return "" if is_code else _classify_password(match)


class _Rule(NamedTuple):
    """`pattern` is tried wherever the text has one of the lower-case `beginnings`. It has a group `secret`.

    `classify` returns the kind of secret, `DOUBTFUL`, or "" for ordinary text.
    """

    beginnings: tuple[str, ...]
    pattern: re.Pattern[str]
    classify: Callable[[re.Match[str]], str]


_KEY_BLOCK = r"""
    PRIVATE\ KEY(\ BLOCK)?\ ?-{4,5}+ (?P<secret>
        (?>((?!----).){1,16000}) (?=-{4,5}\ ?END)
        | ((?!----).){0,200}? ([A-Za-z0-9+/=]{40,4000}+ (?>(\\[nr]|[\s"',+\#>]){0,40})){1,250}  # its last line is missing
    )"""
_SERVICE_TOKEN = r"""
    ((?<![A-Za-z0-9])|(?<=\\n)) (?P<secret>
        (AKIA|ASIA)[A-Z0-9]{16}\b | AIza[\w-]{35} | (gh[pousr]|hf|npm)_[A-Za-z0-9]{30,255} | [sr]k_live_\w{16,255}
        | (github_pat_|glpat-|xox[abeprs]-|pypi-AgE|AGE-SECRET-KEY-|sk-(proj|ant|svcacct|or)-)[\w-]{20,500}
        | sk-[A-Za-z0-9]{32,255} | hooks\.slack\.com/services/[\w/]{30,100}
        | eyJ[\w-]{10,2000}+\.eyJ[\w-]{10,8000}+\.[\w-]{10,2000}  # a JSON web token
        | llmnode[1-9][A-Za-z0-9]{60,8000}  # our invitation link
    )"""
_SERVICE_PREFIXES = (
    "akia", "asia", "aiza", "ghp_", "gho_", "ghu_", "ghs_", "ghr_", "hf_", "npm_", "sk_live", "rk_live", "github_pat_",
    "glpat-", "xox", "pypi-", "age-secret", "sk-", "hooks.slack", "eyj", "llmnode",
)  # fmt: skip
_ASSIGNMENT = r"""
    (?P<name>(?i:pass(word|wd|phrase)?|pwd|secret|token|key)) (_[A-Z0-9]{1,20}+){0,2}
    (?P<operator>
        (\\?["']\]?)? [ \t]{0,40}+ (:\ ?(?i:str|string)\ ?=|=>|:=|=(?!=)|:(?!:)) [ \t]{0,40}+
        | (?<=[A-Z])["'],\ ?(?=["'][^A-Z]|["'][A-Z][^A-Z])  # getenv("PASSWORD", "default")
        | (?P<tag>>)
    )
    ([br]?(?P<quote>\\?["']))?
    (?P<secret>(?(quote)
        (?![\s,;]|\)[\s.,;)]) (?>((?!(?P=quote))[^\n]){4,4000})
        # After 100 characters, a value ends at an operator. Otherwise "key=key=…" would be read again for each name.
        | (?>((?!&\w+=)[^\s"'`,;<\\]){4,100}) [\w+/.~%-]{0,4000}+ ={0,2}+
    ))
    (?(quote) (?P=quote) | (?(tag)</))"""
_AUTHORIZATION = r"\w+\ (?=\S{0,40}([0-9=]|[a-z][A-Z])) (?P<secret>[\w+/=.~-]{16,8000})"  # not "basic responsibilities"
_URL_PASSWORD = r"""://[^\s:/"']{0,100}+:(?!\d+[?,])(?P<secret>[^\s/"']{3,200})@[\w\[]"""
_FLAGS = re.VERBOSE | re.DOTALL | re.ASCII
_RULES = (
    _Rule(("private key",), re.compile(_KEY_BLOCK, _FLAGS), _classify_key),
    _Rule(_SERVICE_PREFIXES, re.compile(_SERVICE_TOKEN, _FLAGS), _classify_token),
    _Rule(("bearer ", "basic "), re.compile(_AUTHORIZATION, _FLAGS), _classify_password),
    _Rule(("://",), re.compile(_URL_PASSWORD, _FLAGS), _classify_password),
    _Rule(("pass", "pwd", "secret", "token", "key"), re.compile(_ASSIGNMENT, _FLAGS), _classify_assignment),
)


def _find(text: str) -> Iterator[_Secret]:
    lowered = text.encode("ascii", "replace").lower().decode()  # `str.lower` can change the length
    for rule in _RULES:
        for beginning in filter(lowered.__contains__, rule.beginnings):
            position = lowered.find(beginning)
            while position >= 0:
                match = rule.pattern.match(text, position)
                if match and (kind := rule.classify(match)):
                    yield _Secret(*match.span("secret"), kind, match.span())
                position = lowered.find(beginning, position + 1)


def redact(text: str, *, field: str = "", keep_secrets: bool = False) -> tuple[str, list[tuple[str, int]]]:
    """The text without unmistakable secrets, and the kind and line of each finding. Lines count from 0.

    Args:
        field: the name under which a record has this text, such as "password" in the arguments of a tool.
        keep_secrets: leave the text unchanged, and report all findings as `DOUBTFUL`.
    """
    if keep_secrets:
        return text, [(DOUBTFUL, line) for _, line in redact(text, field=field)[1]]
    if field.lower().endswith(("password", "passwd", "secret", "token", "key")):
        assignment, found = redact(f'{field[-20:]}="{text}"')
        return assignment.removeprefix(f'{field[-20:]}="').removesuffix('"'), found
    parts = []
    found = []
    start = end = line = 0
    for secret in sorted(_find(text), key=lambda secret: (secret.start, secret.kind == DOUBTFUL)):
        if secret.start >= end:
            line += text.count("\n", start, secret.start)
            start = secret.start
            if found[-1:] != [(DOUBTFUL, line)] or secret.kind != DOUBTFUL:  # a doubtful line counts once
                found.append((secret.kind, line))
        if secret.kind != DOUBTFUL:
            parts += [text[end:start], REDACTED] if secret.start >= end else []
            end = max(end, secret.end)
    return "".join([*parts, text[end:]]), found


def with_whole_secrets(chunks: Iterable[str]) -> Iterator[str]:
    """The chunks of a text. A cut inside a secret is moved behind it, because its halves would not be recognised."""
    previous = ""
    for chunk in chunks:
        if tail := previous[-_MAX_MATCH_CHARS:]:
            contexts = (secret.context for secret in _find(tail + chunk[:_MAX_MATCH_CHARS]))
            moved = max((end - len(tail) for start, end in contexts if start <= len(tail) < end), default=0)
            yield previous + chunk[:moved]
            chunk = chunk[moved:]
        previous = chunk
    if previous:
        yield previous
