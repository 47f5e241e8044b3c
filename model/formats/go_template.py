"""Writes a chat layout (chat_layout.py) as a template for Ollama, in the syntax of Go's text/template.

The template goes through the parts of a conversation. It keeps the kind of the last part in `$previous`, and chooses the
text before the next part by it. All text from the organiser is escaped, so that it cannot add commands to a Modelfile.
"""

import re
from itertools import takewhile

from model.formats.chat_layout import SYSTEM_SLOT, TOOLS_SLOT, ChatLayout

DATE_PREFIX = "\1"
"""In the text of a layout, this stands for the percent sign of a strftime field."""
DATE_FIELDS = {
    "F": "{{ currentDate }}",
    "Y": "{{ slice currentDate 0 4 }}",
    "y": "{{ slice currentDate 2 4 }}",
    "m": "{{ slice currentDate 5 7 }}",
    "d": "{{ slice currentDate 8 }}",
    "-d": '{{ if eq (slice currentDate 8 9) "0" }}{{ slice currentDate 9 }}{{ else }}{{ slice currentDate 8 }}{{ end }}',
    "B": "{{ $month }}",
    "b": "{{ slice $month 0 3 }}",
}
"""Ollama gives the date only in the form 2026-12-31."""
_MONTHS = "January February March April May June July August September October November December"

_TRIM = r"""
{{ define "trim" }}{{ $space := "" }}{{ $begun := false }}
  {{ range $i := len . }}{{ $char := slice (slice $ $i) 0 1 }}
    {{ if not (eq $char " " "\n" "\r" "\t") }}{{ $space }}{{ $char }}{{ $space = "" }}{{ $begun = true }}
    {{ else if $begun }}{{ $space = print $space $char }}{{ end }}
  {{ end }}
{{ end }}"""
_JSON = r"""
{{ define "json" }}{{ $rest := . }}{{ $quoted := false }}{{ $indent := "" }}{{ $margin := "" }}
  {{ range len . }}{{ if $rest }}
    {{ $token := slice $rest 0 1 }}{{ $two := printf "%.2s" $rest }}
    {{ if eq $two "\\u" }}{{ $token = slice $rest 0 6 }}
    {{ else if or (eq $token "\\") (eq $two "{}" "[]") }}{{ $token = $two }}{{ end }}
    {{ $rest = slice $rest (len $token) }}
    {{ if eq $token `"` }}{{ $quoted = not $quoted }}{{ $token }}
    {{ else if eq $token "\\u003c" }}{{ "<" }}
    {{ else if eq $token "\\u003e" }}{{ ">" }}
    {{ else if eq $token "\\u0026" }}{{ "&" }}
    {{ else if $quoted }}{{ $token }}
    {{ else if eq $token " " }}{{ $indent = print $indent " " }}
    {{ else if and $indent (eq $token "{" "[") }}{{ $margin = print $margin $indent }}{{ print $token "\n" $margin }}
    {{ else if and $indent (eq $token "}" "]") }}{{ $margin = slice $margin (len $indent) }}{{ print "\n" $margin $token }}
    {{ else if and $indent (eq $token ",") }}{{ print ",\n" $margin }}
    {{ else if eq $token "," ":" }}{{ print $token " " }}
    {{ else }}{{ $token }}{{ end }}
  {{ end }}{{ end }}
{{ end }}"""
"""Rewrites Go's compact JSON with Python's spaces and escapes. Spaces before the JSON set the indentation."""
_TOOL = """
{{ $schema := .Function.Parameters }}{{ $fields := "" }}
{{ range $required := $schema.Required }}{{ range $name, $value := $schema.Properties }}
  {{ if eq $name $required }}{{ $fields = print $fields "," (json $name) ":" (json $value) }}{{ end }}
{{ end }}{{ end }}
{{ range $name, $value := $schema.Properties }}{{ $optional := true }}
  {{ range $schema.Required }}{{ if eq . $name }}{{ $optional = false }}{{ end }}{{ end }}
  {{ if $optional }}{{ $fields = print $fields "," (json $name) ":" (json $value) }}{{ end }}
{{ end }}
{{ $tool := print `{"type":"function","function":{"name":` (json .Function.Name) }}
{{ with .Function.Description }}{{ $tool = print $tool `,"description":` (json .) }}{{ end }}
{{ if or $schema.Type $fields }}
  {{ $tool = print $tool `,"parameters":{"type":` (json (or $schema.Type "object")) }}
  {{ $tool = print $tool `,"properties":{` (slice (or $fields ",") 1) "}" }}
  {{ if ne (json $schema.Required) "null" }}{{ $tool = print $tool `,"required":` (json $schema.Required) }}{{ end }}
  {{ with $schema.Defs }}{{ $tool = print $tool `,"$defs":` (json .) }}{{ end }}
  {{ $tool = print $tool "}" }}
{{ end }}
{{ $tool = print $tool "}}" }}
"""
"""Sets `$tool` to a tool's JSON. Ollama forgets the order of the keys, so this uses the most common one."""


def go_template(layout: ChatLayout, *, without_thinking: ChatLayout | None) -> str:
    """The template.

    Args:
        without_thinking: the layout for requests that turn reasoning off; None if the model does not reason.
    """
    code = _prompt(layout)
    if without_thinking and (other := _prompt(without_thinking)) != code:
        code = "\n".join(["{{ if and .IsThinkSet (not .Think) }}", other, "{{ else }}", code, "{{ end }}"])
    lines = []
    # Ollama searches the template for the tags with which it splits an answer. These two lines are never run.
    if without_thinking:
        lines.append(_if("false", "{{ range .Messages }}<think>{{ .Thinking }}</think>{{ end }}"))
    if tag := tool_call_tag(layout):
        lines.append(_if("false", _if(".ToolCalls", f"{tag} ")))
    if "$month" in code:
        lines.append('{{ $month := "" }}')
        for number, name in enumerate(_MONTHS.split(), 1):
            lines.append(_if(f'eq (slice currentDate 5 7) "{number:02}"', _action(f'$month = "{name}"')))
    lines.append(code)
    lines += [helper for name, helper in (("trim", _TRIM), ("json", _JSON)) if f'template "{name}"' in code]
    lines += [_tools(layout)] if tag else []
    return re.sub(r"\n+( *)\{\{", r"\n\1{{-", "\n".join(lines))  # the minus keeps line breaks out of the prompt


def tool_call_tag(layout: ChatLayout) -> str:
    """The text by which Ollama recognises a tool call; "{" for bare JSON. Empty if Ollama cannot parse the calls."""
    if (gap := layout.gaps.get(("user", "call"))) is None:
        return ""
    pairs = zip(gap, layout.gaps.get(("user", "answer"), ""), strict=False)
    shared = "".join(char for char, _ in takewhile(lambda pair: pair[0] == pair[1], pairs))
    tag, brace, key = gap.removeprefix(shared).rpartition("</think>")[2].partition("{")
    if brace and not ('"name"' in key and re.search('"(arguments|parameters)"', layout.gaps["call", "arguments"])):
        return ""
    tag = tag.strip().partition("\n")[0] or brace
    return tag if tag.isprintable() and '"' not in tag else ""


def _prompt(layout: ChatLayout) -> str:
    has_tools = bool(tool_call_tag(layout))
    calls = _part(layout, "call", ".Function.Name") + _part(layout, "arguments", ".Function.Arguments")
    lines = [
        '{{ $previous := "start" }}{{ $system := "" }}{{ $lastQuestion := -1 }}',
        "{{ range $i, $message := .Messages }}",
        _if('eq .Role "user"', "{{ $lastQuestion = $i }}"),
        _if('and (eq .Role "system") (eq $i 0)', '{{ $system = .Content }}{{ $previous = "start+system" }}'),
        "{{ end }}",
        ""
        if layout.gaps_before("system")
        else _if(".System", '{{ $system = .System }}{{ $previous = "start+system" }}'),
        _if(".Tools", '{{ $previous = print $previous "+tools" }}') if has_tools else "",
        "{{ range $i, $message := .Messages }}",
        _if('and (eq .Role "system") $i', _part(layout, "system", ".Content")),
        _if('eq .Role "user"', _part(layout, "user", ".Content")),
        _if('eq .Role "tool"', _part(layout, "result", ".Content")),
        '{{ if eq .Role "assistant" }}',
        _if("and $message.Thinking (lt $i $lastQuestion)", _part(layout, "old_reasoning", "$message.Thinking")),
        _if("and $message.Thinking (gt $i $lastQuestion)", _part(layout, "reasoning", "$message.Thinking")),
        _if("not .ToolCalls" if has_tools else "true", _part(layout, "answer", ".Content")),
        _if("and .ToolCalls .Content", _part(layout, "preamble", ".Content")) if has_tools else "",
        "{{ range .ToolCalls }}" + calls + "{{ end }}" if has_tools else "",
        "{{ end }}{{ end }}",
        _if('ne $previous "answer"', _gap(layout, "end")),  # the model continues an answer that comes last
    ]
    return "\n".join(lines)


def _part(layout: ChatLayout, kind: str, value: str) -> str:
    """Code that writes a part with the text before it. Empty if the layout has no such parts."""
    if not layout.gaps_before(kind):
        return ""
    return f"{_gap(layout, kind)}  {_apply_filter(layout, kind, value)}" + _action(f'$previous = "{kind}"') + "\n"


def _gap(layout: ChatLayout, kind: str) -> str:
    gaps = layout.gaps_before(kind)
    usual = next((text for previous, text in gaps.items() if not previous.startswith("start")), "")
    if kind not in ("arguments", "end"):  # Ollama drops the first messages of a long conversation, so any can be first
        gaps = {key: text for key, text in layout.gaps_before("user").items() if key.startswith("start")} | gaps
    branches = [
        _action(f'{"else " * bool(number)}if eq $previous "{previous}"') + _text(layout, text)
        for number, (previous, text) in enumerate(gaps.items())
    ]
    return "\n  ".join(["", *branches, "{{ else }}" + _text(layout, usual) + "{{ end }}\n"]) if gaps else ""


def _text(layout: ChatLayout, text: str) -> str:
    slots = {DATE_PREFIX + name: code for name, code in DATE_FIELDS.items()}
    slots[SYSTEM_SLOT] = _apply_filter(layout, SYSTEM_SLOT, "$system")
    slots[TOOLS_SLOT] = '{{ template "tools" $.Tools }}' if tool_call_tag(layout) else ""
    return "".join(slots.get(chunk, _literal(chunk)) for chunk in re.split(f"({'|'.join(slots)})", text))


def _apply_filter(layout: ChatLayout, kind: str, value: str) -> str:
    forms = {"plain": value, "trim": f'template "trim" {value}', "json": f'template "json" (json {value})'}
    if kind == "arguments":  # `json` would write null for a call without arguments
        return _action(f'template "json" (print {value})')
    return _action(forms[layout.filters.get(kind, "plain")])


def _tools(layout: ChatLayout) -> str:
    indent = " " * layout.tools_indent
    if layout.tools_separator is None:
        code = '{{ $list := "" }}{{ range . }}' + _TOOL + '{{ $list = print $list "," $tool }}{{ end }}'
        code += _action(f'template "json" (print "{indent}[" (slice $list 1) "]")')
    else:
        code = "{{ range $i, $_ := . }}" + _if("$i", _literal(layout.tools_separator)) + _TOOL
        code += _action(f'template "json" (print "{indent}" $tool)') + "{{ end }}"
    return '{{ define "tools" }}' + code + "{{ end }}"


def _action(code: str) -> str:
    return "{{ " + code + " }}"


def _if(condition: str, code: str) -> str:
    return _action(f"if {condition}") + code + "{{ end }}" if code else ""


def _literal(text: str) -> str:
    """An action that writes `text`. It has no line break, and no quotation mark besides the outer two."""
    escapes = {"\n": r"\n", "\\": r"\\", '"': r"\x22"}
    escaped = "".join(escapes.get(char, char if char.isprintable() else rf"\U{ord(char):08x}") for char in text)
    return _action(f'"{escaped}"') if text else ""
