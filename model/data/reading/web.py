"""Reads a file from an http or https address while it downloads.

An address may contain a password or a signed query, so messages name only the file.
"""

import base64
import ssl
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPException, HTTPResponse, responses
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.parse import quote, unquote, urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

from model.data.documents import Document
from model.data.reading.office import OfficeReader
from model.data.reading.options import ReadOptions
from model.data.reading.readers import RECORD_SUFFIXES, InputFile, format_suffix, read_file
from model.data.reading.report import ReadReport, UnusableFileError
from model.data.reading.streams import CHUNK_BYTES, decompress
from protocol.deadlines import LONG_PATIENCE_S

_REMEDY = "try again, or download the file and give its path"


class _SafeRedirects(HTTPRedirectHandler):
    def redirect_request(self, request: Request, response: Any, *details: Any) -> Request | None:
        if urlsplit(details[-1]).scheme not in ("https", request.type):
            response.close()
            raise UnusableFileError(
                "the server redirects to an address without https; give that address if you trust it"
            )
        return super().redirect_request(request, response, *details)


def file_name(address: str) -> str:
    """The last part of the path, or else the host."""
    parts = urlsplit(address)
    return unquote(parts.path.rstrip("/").rpartition("/")[2].partition(";")[0]) or parts.hostname or ""


def read_address(address: str, report: ReadReport, *, reading: ReadOptions) -> Iterator[Document]:
    """The documents of the file at an address.

    Raises:
        UnusableFileError: the download fails, or the file cannot be read completely.
    """
    with _open(address) as response, closing(OfficeReader(report)) as office:
        name = _name_with_format(address, response)
        if response.headers.get_content_type() == "text/html" and format_suffix(name) not in RECORD_SUFFIXES:
            raise UnusableFileError("a web page instead of data, perhaps a login page; use the address of the raw file")
        chunks = _download(response)
        if response.headers.get("Content-Encoding") == "gzip":
            chunks = decompress(chunks)
        elif response.length is not None:
            report.total_bytes = report.done_bytes + response.length
        yield from read_file(InputFile(name, chunks, is_named=True), report, reading=reading, office=office)


def _open(address: str) -> HTTPResponse:
    parts = urlsplit(address)
    path, query = (quote(part, safe="%/:=&?~+!$,;'@()*[]") for part in (parts.path, parts.query))
    public = parts._replace(netloc=parts.netloc.rpartition("@")[2], path=path, query=query)
    request = Request(public.geturl(), headers={"User-Agent": "llm-node"})
    if parts.username is not None:
        credentials = unquote(f"{parts.username}:{parts.password or ''}").encode()
        request.add_unredirected_header("Authorization", f"Basic {base64.b64encode(credentials).decode()}")
    try:
        response: HTTPResponse = build_opener(_SafeRedirects).open(request, timeout=LONG_PATIENCE_S)
    except UnusableFileError:
        raise
    except HTTPError as error:
        error.close()
        remedy = "check the address and your access to it" if error.code < 500 and error.code != 429 else _REMEDY
        raise UnusableFileError(f"the server answers {error.code} {responses.get(error.code, '')}; {remedy}") from None
    except (OSError, HTTPException, ValueError) as error:
        cause = error.reason if isinstance(error, URLError) else error
        if isinstance(cause, ssl.SSLCertVerificationError):
            problem = f"the certificate of {parts.hostname} is not trusted ({cause.verify_message})"
            raise UnusableFileError(f"{problem}; set SSL_CERT_FILE to the certificate of its issuer") from None
        reason = getattr(cause, "strerror", None) or type(cause).__name__
        raise UnusableFileError(
            f"no answer from {parts.hostname} ({reason}); check the address and the network"
        ) from None
    return response


def _name_with_format(address: str, response: HTTPResponse) -> str:
    """A URL like /download?id=3 has the file's name in a header or in the address that it redirects to."""
    names = [file_name(address), response.headers.get_filename() or "", file_name(response.url)]
    by_type = {"text/csv": ".csv", "text/tab-separated-values": ".tsv", "application/json": ".json"}
    fallback = names[0] if format_suffix(names[0]) else names[0] + by_type.get(response.headers.get_content_type(), "")
    return next((name for name in names if format_suffix(name) in RECORD_SUFFIXES), fallback)


def _download(response: HTTPResponse) -> Iterator[bytes]:
    try:
        while chunk := response.read(CHUNK_BYTES):
            yield chunk
        is_complete = not response.length  # the bytes that were announced and have not come
    except (OSError, HTTPException):
        is_complete = False
    if not is_complete:
        raise UnusableFileError(f"the connection was cut before the end of the file; {_REMEDY}")
