"""Reads a file from an http or https address while it downloads. A download that is cut off is resumed.

An address may contain a password or a signed query, so messages name only the file.
"""

import base64
import hashlib
import re
import ssl
from collections.abc import Iterator
from contextlib import closing, suppress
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
from model.data.reading.retries import DownloadRetries, requested_wait_s
from model.data.reading.streams import CHUNK_BYTES, decompress
from protocol.deadlines import LONG_PATIENCE_S

_REMEDY = "try again, or download the file and give its path"
_CHANGED = f"the file has changed during the download; {_REMEDY}"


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
    with closing(_Download(address)) as download, closing(OfficeReader(report)) as office:
        response = download.response
        name = _name_with_format(address, response)
        if response.headers.get_content_type() == "text/html" and format_suffix(name) not in RECORD_SUFFIXES:
            raise UnusableFileError("a web page instead of data, perhaps a login page; use the address of the raw file")
        chunks = download.chunks()
        if response.headers.get("Content-Encoding") == "gzip":
            chunks = decompress(chunks)
        elif response.length is not None:
            report.total_bytes = report.done_bytes + response.length
        yield from read_file(InputFile(name, chunks, is_named=True), report, reading=reading, office=office)


def _open(address: str, *, first_byte: int = 0) -> HTTPResponse:
    parts = urlsplit(address)
    path, query = (quote(part, safe="%/:=&?~+!$,;'@()*[]") for part in (parts.path, parts.query))
    public = parts._replace(netloc=parts.netloc.rpartition("@")[2], path=path, query=query)
    request = Request(public.geturl(), headers={"User-Agent": "llm-node"})
    if first_byte:
        request.add_header("Range", f"bytes={first_byte}-")
    if parts.username is not None:
        credentials = unquote(f"{parts.username}:{parts.password or ''}").encode()
        request.add_unredirected_header("Authorization", f"Basic {base64.b64encode(credentials).decode()}")
    try:
        return _send(request)
    except UnusableFileError:
        raise
    except HTTPError as error:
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


def _send(request: Request) -> HTTPResponse:
    """Waits and repeats the request if the server asks for that."""
    retries = DownloadRetries()
    while True:
        try:
            response: HTTPResponse = build_opener(_SafeRedirects).open(request, timeout=LONG_PATIENCE_S)
            return response
        except HTTPError as error:
            error.close()
            wait_s = requested_wait_s(error.code, dict(error.headers.items()))
            if wait_s is None or not retries.wait(wait_s):
                raise


def _name_with_format(address: str, response: HTTPResponse) -> str:
    """A URL like /download?id=3 has the file's name in a header or in the address that it redirects to."""
    names = [file_name(address), response.headers.get_filename() or "", file_name(response.url)]
    by_type = {"text/csv": ".csv", "text/tab-separated-values": ".tsv", "application/json": ".json"}
    fallback = names[0] if format_suffix(names[0]) else names[0] + by_type.get(response.headers.get_content_type(), "")
    return next((name for name in names if format_suffix(name) in RECORD_SUFFIXES), fallback)


class _Download:
    """One file, which may need several connections. Raises like `read_address`."""

    def __init__(self, address: str) -> None:
        self._address = address
        self.response = _open(address)
        self._size_bytes = self.response.length
        self._version = _version(self.response)
        self._done_bytes = 0
        self._digest = hashlib.sha256()

    def close(self) -> None:
        self.response.close()

    def chunks(self) -> Iterator[bytes]:
        retries = DownloadRetries()
        while True:
            with suppress(OSError, HTTPException):
                while chunk := self.response.read(CHUNK_BYTES):
                    self._done_bytes += len(chunk)
                    self._digest.update(chunk)
                    retries = DownloadRetries()
                    yield chunk
                if not self.response.length and self._size_bytes in (None, self._done_bytes):
                    return
            self._resume(retries)

    def _resume(self, retries: DownloadRetries) -> None:
        """Get a response that continues where the last one has ended."""
        while retries.wait():
            self.close()
            try:
                self.response = _open(self._address, first_byte=self._done_bytes if self._size_bytes else 0)
                is_same_file = self._is_right_range() if self.response.status == 206 else self._has_same_start()
            except UnusableFileError, OSError, HTTPException:
                continue
            if not is_same_file:
                raise UnusableFileError(_CHANGED)
            return
        raise UnusableFileError(
            f"the connection was cut before the end of the file, and resuming has failed; {_REMEDY}"
        )

    def _is_right_range(self) -> bool:
        expected = rf"bytes {self._done_bytes}-\d+/{self._size_bytes}"
        found = self.response.headers.get("Content-Range", "")
        return bool(re.fullmatch(expected, found)) and _version(self.response) == self._version

    def _has_same_start(self) -> bool:
        """A server without ranges sends the whole file again. This reads the part that has already arrived."""
        if self.response.length != self._size_bytes:
            return False
        digest = hashlib.sha256()
        left_bytes = self._done_bytes
        while left_bytes:
            if not (chunk := self.response.read(min(left_bytes, CHUNK_BYTES))):
                raise ConnectionError
            digest.update(chunk)
            left_bytes -= len(chunk)
        return digest.digest() == self._digest.digest()


def _version(response: HTTPResponse) -> str | None:
    return response.headers.get("ETag") or response.headers.get("Last-Modified")
