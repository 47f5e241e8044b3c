"""Finds private keys and obvious credentials in a text, and replaces them.

Every text and message is redacted while it is read. So shards, held-out sets, a trained tokenizer and the default system
prompt all get the same text. Only the secret is replaced, so a false positive costs a word, and not a file.

Scanners such as detect-secrets run many patterns on each line, but a dataset of gigabytes is read several times. Here a
pattern is tried only where a plain search has found its beginning. Patterns have a limited length, so the time is linear.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

REDACTED = "REDACTED"
_MAX_MATCH_CHARS = 17_000
_PLACEHOLDER = re.compile(
    r"^[\W_]*$|^\$\w+$|^[<\[{%].*[>\]}%]$|^(\.{0,2}|~)/[\w./-]{0,30}$|[$#]\{|^\$\(|\{\w*\}|%\(\w+\)s|^%s|://|\.\.\.|…|\*{4}|x{6}"
    r"|^your[-_]|^example|placeholder|redacted",
    re.IGNORECASE,
)
_DESCRIPTION = re.compile(
    r"#?(new|old|current|confirm|user|api|access|client|secret|private)?[-_]?(pass(word|wd|phrase)?|pwd|secret|token|key)\d?"
    r"|string\??|str|none|null|true|false|yes|required|optional|(?-i:[A-Z]+(_[A-Z]+)+)",
    re.IGNORECASE,
)
"""Values such as "new_password" name a secret, but are none."""
_EXPRESSION = re.compile(r"[*!&-]*[A-Za-z_$][\w$]*((\.|->|::)\w+)*(\W{0,2}|[(\[<].*)")


class _Secret(NamedTuple):
    """Positions in a text. The secret is `start:end`; it was recognised by the larger part `context`."""

    start: int
    end: int
    kind: str
    context: tuple[int, int]


def _looks_random(value: str) -> bool:
    return len(re.findall("[0-9][A-Za-z]", value)) >= 2 or len(re.findall("[A-Z]{2}[a-z]", value)) >= 3


def _is_real(match: re.Match[str]) -> bool:
    return not (_PLACEHOLDER.search(match["secret"]) or _DESCRIPTION.fullmatch(match["secret"]))


def _is_token(match: re.Match[str]) -> bool:
    return _looks_random(match["secret"]) and _is_real(match)


def _is_key(match: re.Match[str]) -> bool:
    """Code that parses keys has their first and last lines too, but no key between them."""
    body = match["secret"]
    return bool(re.search("[A-Za-z0-9+/]{40}", body) or re.fullmatch(r"\s*[\w+/=\\-]{8}[\w\s+/=\\-]*", body))


def _is_assigned_secret(match: re.Match[str]) -> bool:
    """The less clearly the name means a secret, the more the value must look like one."""
    if not _is_real(match):
        return False
    value = match["secret"]
    name = match["name"].lower()
    before = match.string[max(match.start() - 12, 0) : match.start()].lower()
    is_generated = _looks_random(value) and bool(re.fullmatch(r"[\w+/=.:~-]{16,}", value))
    if name == "pass" and not re.search(r"(_|db|\W)$" if match["quote"] else "(_|db)$", before):  # "compass"
        return False
    if name == "key" and not re.search(r"(api|secret|access|private|account|auth|signing|crypt\w*)[-_ ]?$", before):
        return is_generated and match["name"].isupper() and before.endswith("_")  # MAILER_KEY
    if name == "token" and not re.search("(api|secret|access|auth|refresh)[-_]?$", before):  # parsers have tokens too
        return is_generated
    if match["suffix"]:  # PASSWORD_PROD is a secret, but PASSWORD_FIELD is not
        return is_generated or (_looks_random(value) and _is_literal(match))
    is_in_sentence = name == "secret" and match["operator"] == ": " and re.search("[a-z] $", before)
    if is_in_sentence and not re.search(r"\d", value):
        return is_generated
    return is_generated or _is_literal(match)


def _is_literal(match: re.Match[str]) -> bool:
    """Whether an assigned value is neither code nor a label for people."""
    value = match["secret"]
    is_constant = match["name"].isupper() and "=" in match["operator"]
    if match["quote"]:
        if "=" in match["operator"]:
            return is_constant or " " not in value or (value.islower() and match["name"].lower().startswith("pass"))
        is_word = value.isalpha() and (value.istitle() or not value.isascii())
        return not (is_word or " " in value)  # translations have "password": "Kennwort"
    if not _EXPRESSION.fullmatch(value):
        return value.isascii() and value[0].isalnum() and len(value) >= 6
    if is_constant and match["operator"] == "=" and "(" not in value:  # a shell script
        return True
    is_setting = match["operator"] in (": ", "=") and match.string.startswith(("\n", "\r"), match.end())
    if is_setting and re.fullmatch(r"[a-z]{8,}|(?=.*\d)\w{7,}", value):  # YAML or .properties
        return True
    return bool(re.fullmatch(r"(?=.*\d)[A-Za-z0-9]{7,}[!?.]?", value))


@dataclass(frozen=True, slots=True)
class _Rule:
    """`pattern` is tried wherever the text has one of the lower-case `beginnings`. It has a group `secret`."""

    kind: str
    beginnings: tuple[str, ...]
    pattern: re.Pattern[str]
    accepts: Callable[[re.Match[str]], bool] = _is_real


_KEY_BLOCK = r"""
    PRIVATE\ KEY(\ BLOCK)?\ ?-{4,5}+ (?P<secret>
        ((?!----).){1,16000}+ (?=-{4,5}\ ?END)
        | ((?!----).){0,200}? ([A-Za-z0-9+/=]{40,4000}+ (\\[nr]|[\s"',+\#>]){0,40}+){1,250}  # its last line is missing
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
    (?P<name>(?i:pass(word|wd|phrase)?|pwd|secret|token|key)) (?P<suffix>(_[A-Z0-9]{1,20}+){0,2})
    (?P<operator>
        (\\?["']\]?)? [ \t]{0,40}+ (:\ ?(?i:str|string)\ ?=|=>|:=|=(?!=)|:(?!:)) [ \t]{0,40}+
        | (?<=[A-Z])["'],\ ?(?=["'][^A-Z]|["'][A-Z][^A-Z])  # getenv("PASSWORD", "default")
        | (?P<tag>>)
    )
    ([br]?(?P<quote>\\?["']))?
    (?P<secret>(?(quote)
        (?![\s,;]|\)[\s.,;)]) ((?!(?P=quote))[^\n]){4,4000}+
        # After 100 characters, a value ends at an operator. Otherwise "key=key=…" would be read again for each name.
        | ((?!&\w+=)[^\s"'`,;<\\]){4,100}+ [\w+/.~%-]{0,4000}+ ={0,2}+
    ))
    (?(quote) (?P=quote) | (?(tag)</))"""
_FLAGS = re.VERBOSE | re.DOTALL | re.ASCII
_RULES = (
    _Rule("a private key", ("private key",), re.compile(_KEY_BLOCK, _FLAGS), _is_key),
    _Rule("an access token", _SERVICE_PREFIXES, re.compile(_SERVICE_TOKEN, _FLAGS)),
    _Rule(
        "an access token",
        ("bearer ", "basic "),
        re.compile(r"\w+ (?P<secret>[\w+/=.~-]{16,8000})", re.ASCII),
        _is_token,
    ),
    _Rule(
        "a password in a URL",
        ("://",),
        re.compile(r"""://[^\s:/"']{0,100}+:(?!\d+[?,])(?P<secret>[^\s/"']{3,200})@[\w\[]"""),
    ),
    _Rule(
        "a password or key",
        ("pass", "pwd", "secret", "token", "key"),
        re.compile(_ASSIGNMENT, _FLAGS),
        _is_assigned_secret,
    ),
)


def _find(text: str) -> Iterator[_Secret]:
    lowered = text.encode("ascii", "replace").lower().decode()  # `str.lower` can change the length
    for rule in _RULES:
        for beginning in filter(lowered.__contains__, rule.beginnings):
            position = lowered.find(beginning)
            while position >= 0:
                match = rule.pattern.match(text, position)
                if match and rule.accepts(match):
                    yield _Secret(*match.span("secret"), rule.kind, match.span())
                position = lowered.find(beginning, position + 1)


def redact(text: str, *, field: str = "") -> tuple[str, list[tuple[str, int]]]:
    """The text without secrets, and the kind and line of each. Lines count from 0.

    Args:
        field: the name under which a record has this text, such as "password" in the arguments of a tool.
    """
    if field.lower().endswith(("password", "passwd", "secret", "token", "key")):
        for secret in _find(f'{field}="{text}"'):
            return REDACTED, [(secret.kind, 0)]
    parts = []
    found = []
    start = end = line = 0
    for secret in sorted(_find(text)):
        if secret.start >= end:
            line += text.count("\n", start, secret.start)
            start = secret.start
            parts += [text[end:start], REDACTED]
            found.append((secret.kind, line))
        end = max(end, secret.end)
    return "".join([*parts, text[end:]]), found


def with_whole_secrets(pieces: Iterable[str]) -> Iterator[str]:
    """The pieces of a text. A cut inside a secret is moved behind it, because its halves would not be recognised."""
    previous = ""
    for piece in pieces:
        if tail := previous[-_MAX_MATCH_CHARS:]:
            contexts = (secret.context for secret in _find(tail + piece[:_MAX_MATCH_CHARS]))
            moved = max((end - len(tail) for start, end in contexts if start <= len(tail) < end), default=0)
            yield previous + piece[:moved]
            piece = piece[moved:]
        previous = piece
    if previous:
        yield previous
