"""Rewrites the equations of a Word file as text in the style of LaTeX, because mammoth drops them."""

import zipfile
from collections import defaultdict
from io import BytesIO
from typing import Any

_FORMS = {
    "f": r"\frac{%(num)s}{%(den)s}",
    "sSup": "%(e)s^{%(sup)s}",
    "sSub": "%(e)s_{%(sub)s}",
    "sSubSup": "%(e)s_{%(sub)s}^{%(sup)s}",
    "sPre": "{}_{%(sub)s}^{%(sup)s}%(e)s",
    "rad": r"\sqrt[%(deg)s]{%(e)s}",
    "nary": "%(symbol)s_{%(sub)s}^{%(sup)s} %(e)s",
    "func": "%(fName)s %(e)s",
    "limLow": "%(e)s_{%(lim)s}",
    "limUpp": "%(e)s^{%(lim)s}",
    "bar": r"\overline{%(e)s}",
    "acc": "%(e)s%(symbol)s",
}
"""By the names of the elements of Office Math, and of their children."""
_SEPARATORS = {"m": r" \\ ", "eqArr": r" \\ ", "oMathPara": r" \\ ", "mr": " & "}
_WORD = "{http://schemas.openxmlformats.org/wordprocessingml/2006/main}"


def with_equations_as_text(content: bytes) -> tuple[BytesIO, list[str]]:
    """A copy of a .docx file, and what the report must say about it."""
    copy = BytesIO()
    changes = set()
    with zipfile.ZipFile(BytesIO(content)) as source, zipfile.ZipFile(copy, "w") as target:
        for name in source.namelist():
            part = source.read(name) if name.endswith((".xml", ".rels")) else b""  # pictures are not read
            if b"OLEObject" in part:
                changes.add(
                    "embedded objects, such as old equations, are left out; convert these to Office Math in Word"
                )
            if b"oMath>" in part:
                part = _rewrite(part)
                changes.add("equations are written in the style of LaTeX, without their formatting")
            target.writestr(name, part)
    return copy, sorted(changes)


def _rewrite(xml: bytes) -> bytes:
    from lxml import etree

    root = etree.fromstring(xml, etree.XMLParser(resolve_entities=False))
    for tag in ("{*}oMathPara", "{*}oMath"):
        for equation in list(root.iter(tag)):
            run = etree.Element(f"{_WORD}r")
            etree.SubElement(run, f"{_WORD}t").text = f"${_text(equation)}$"
            equation.getparent().replace(equation, run)
    return bytes(etree.tostring(root))


def _text(element: Any) -> str:
    kind = _kind(element)
    if kind == "t":
        return element.text or ""
    if kind == "del":  # a tracked change
        return ""
    parts = [(_kind(child), _text(child)) for child in element if not _kind(child).endswith("Pr")]
    if kind in _FORMS:
        symbol = _property(element, "chr", "∫" if kind == "nary" else "\N{COMBINING CIRCUMFLEX ACCENT}")
        text = _FORMS[kind] % defaultdict(str, parts, symbol=symbol)
        return text.replace("_{}", "").replace("^{}", "").replace(r"\sqrt[]", r"\sqrt")
    if kind == "d":
        inner = _property(element, "sepChr", "|").join(text for _, text in parts)
        return _property(element, "begChr", "(") + inner + _property(element, "endChr", ")")
    return _SEPARATORS.get(kind, "").join(text for _, text in parts)


def _kind(element: Any) -> str:
    return str(element.tag).rpartition("}")[2]


def _property(element: Any, name: str, default: str) -> str:
    found = element.find(f"*/{{*}}{name}")
    return default if found is None else "".join(found.values())
