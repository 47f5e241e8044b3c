"""Downloads pretrained models from the Hugging Face Hub, or finds them in the cache of earlier downloads.

Only the small files are put into that cache. Weights are read by ranges, since a run stores them in its own files.

`huggingface_hub` waits without limit for the list of a model's files, and does not use its cache if a proxy fails. So
we ask for that list first, with a deadline, and every failure leads to the cache. The library is imported inside the
functions, because that takes a second and is seldom needed.
"""

import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from model.architectures.wrapped.safe_settings import SETTINGS_FILES
from model.data.reading.retries import DownloadRetries, requested_wait_s
from model.formats.huggingface import weight_files
from model.formats.model_folder import (
    ADAPTER_SETTINGS,
    ADAPTER_WEIGHTS,
    SMALL_FILES,
    check_cached,
    check_file_names,
    small_files,
)
from model.formats.pretrained_files import CHAT_TEMPLATE_FILE, TEMPLATES_FOLDER, VOCABULARY_FILES
from model.formats.pretrained_tensors import SourceFile
from protocol.deadlines import PING_S
from protocol.errors import DataError, one_line
from protocol.run.manifest import HUB_NAME

_ADDRESS = re.compile(r"\w+://|(www\.)?(huggingface|hf)\.co/", re.IGNORECASE)


def plain_name(model: str) -> str:
    """The name OWNER/MODEL if `model` is the address of a model's web page; otherwise `model` itself.

    Raises:
        DataError: it is the address of another page, of another revision than main, or of a subfolder.
    """
    if os.path.isdir(model) or not _ADDRESS.match(model):
        return model
    from huggingface_hub import parse_hf_uri

    try:
        # The library knows neither www nor the tabs of a model's page, and Ollama puts a tag after a colon.
        uri = parse_hf_uri(re.sub(r"www\.|(\.git|:\w+|/(discussions|commits)\b.*)$", "", model.strip()))
    except ValueError:
        uri = None
    if uri is None or uri.type != "model" or not re.fullmatch(HUB_NAME, name := uri.id):
        raise DataError(f"{model} is not the page of a model on the Hugging Face Hub; use OWNER/MODEL, or a folder")
    is_subfolder = "/" in uri.path_in_repo or (uri.path_in_repo and "/tree/" in model)
    if uri.revision not in (None, "main") or is_subfolder:
        raise DataError(
            f"{model} names a revision or a subfolder of {name}; fetch it with `hf download {name} --revision "
            "REVISION --local-dir FOLDER`, and use the folder"
        )
    return name


def download_small_files(name: str, *, needs_weights: bool = True) -> Path:
    """Download a model's settings and tokenizer from the Hub. If that fails, an earlier download is used.

    Args:
        name: such as `Qwen/Qwen3-0.6B`.
        needs_weights: whether to check that the model has weights in safetensors.

    Returns:
        The folder with its files.

    Raises:
        DataError: there is no such model, it may not be downloaded or cannot be trained, or the download failed.
        UserError: a file in the cache is damaged.
    """
    from huggingface_hub import constants

    cached = _cached_folder(name)
    missing = _missing_file(name, cached) if cached else ""
    usable = None if missing else cached

    def download() -> tuple[list[str], Path]:
        names = _listed_files(name, timeout_s=PING_S if usable else constants.HF_HUB_ETAG_TIMEOUT)
        return names, _download(name, is_listed=bool(names))

    try:
        names, folder = download() if usable else _within_rate_limit(download)
    except Exception as error:  # errors of the HTTP library, which differs between versions of huggingface_hub
        if usable:
            check_cached(small_files(usable))
            return usable
        raise _failure(name, error, missing=missing) from None
    check_cached(small_files(folder))
    check_file_names(names or os.listdir(folder), model=name, folder=folder, with_weights=needs_weights and bool(names))
    return folder


def download_adapters(name: str) -> Path | None:
    """The folder with the adapters of this name and their small files; None unless the Hub or its cache has adapters.

    Raises:
        DataError: the download failed.
        UserError: a file in the cache is damaged.
    """
    from huggingface_hub import hf_hub_download, try_to_load_from_cache

    with _without_progress_bars():
        try:
            folder = Path(hf_hub_download(name, ADAPTER_SETTINGS)).parent
        except Exception:  # errors of the HTTP library; the caller has a better one for a missing model
            return None
        for file in (ADAPTER_WEIGHTS, *SMALL_FILES):
            try:
                if try_to_load_from_cache(name, file, revision=folder.name) is None:  # it also knows missing files
                    hf_hub_download(name, file, revision=folder.name)
            except Exception as error:
                if not _is_refusal(error):
                    raise _failure(name, error, missing=file) from None
    check_cached([*small_files(folder), folder / ADAPTER_WEIGHTS])
    return folder


def hub_sources(name: str, folder: Path) -> list[SourceFile]:
    """The weight files that belong to a result of `download_small_files`, in the cache or on the Hub. Raises DataError."""
    from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url

    def find(path: Path) -> SourceFile:
        if path.is_file():
            return SourceFile(str(path), path.stat().st_size)
        url = hf_hub_url(name, path.relative_to(folder).as_posix(), revision=folder.name)
        try:
            found = _within_rate_limit(lambda: get_hf_file_metadata(url, timeout=constants.HF_HUB_ETAG_TIMEOUT))
        except Exception as error:  # errors of the HTTP library
            raise _failure(name, error, missing=path.name) from None
        size_bytes = found.size or 0
        cached = cached_file(name, content_hash=found.etag or "", size_bytes=size_bytes)  # of another commit
        return SourceFile(str(cached or url), size_bytes, is_local=bool(cached))

    return [*map(find, weight_files(folder) or [folder / "model.safetensors"])]


def cached_file(name: str, *, content_hash: str, size_bytes: int) -> Path | None:
    """The cache's copy of a model's file with this ETag, if it has one."""
    from huggingface_hub import constants

    path = Path(constants.HF_HUB_CACHE, f"models--{name.replace('/', '--')}", "blobs", content_hash)
    with suppress(OSError):
        if re.fullmatch(r"[0-9a-f]{40,64}", content_hash) and path.stat().st_size == size_bytes:
            return path
    return None


def download_span(url: str, span: range, *, name: str) -> Iterator[bytes]:
    """A range of bytes from a file of the model `name`, with the user's token and proxy. A broken download is resumed.

    Raises:
        DataError: several attempts in a row have brought nothing.
    """
    retries = DownloadRetries()
    while span:
        try:
            for chunk in _request_span(url, span):
                yield chunk[: len(span)]
                span = span[len(chunk) :]
                retries = DownloadRetries()
            if span:
                raise ConnectionError("the file is cut off")
        except DataError:
            raise
        except Exception as error:  # errors of the HTTP library
            status, headers = _response(error)
            if status in (401, 403, 404) or not retries.wait(requested_wait_s(status, headers)):
                raise _failure(name, error, missing="") from None


def _within_rate_limit[T](request: Callable[[], T]) -> T:
    """Waits and repeats the request if the server asks for that."""
    retries = DownloadRetries()
    while True:
        try:
            return request()
        except Exception as error:  # errors of the HTTP library
            wait_s = requested_wait_s(*_response(error))
            if wait_s is None or not retries.wait(wait_s):
                raise


def _request_span(url: str, span: range) -> Iterator[bytes]:
    from huggingface_hub import constants, get_session
    from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]

    headers = build_hf_headers() | {"Range": f"bytes={span.start}-{span.stop - 1}", "Accept-Encoding": "identity"}
    timeout_s = constants.HF_HUB_DOWNLOAD_TIMEOUT
    with get_session().stream("GET", url, headers=headers, timeout=timeout_s, follow_redirects=True) as response:
        if response.raise_for_status().status_code != 206:
            raise DataError(f"the server cannot send a part of {url}; fetch the model with `hf download` first")
        yield from response.iter_bytes()


def _cached_folder(name: str) -> Path | None:
    from huggingface_hub import try_to_load_from_cache

    with suppress(OSError, ValueError):  # ValueError: no model can have this name
        for file in ("config.json", *VOCABULARY_FILES):
            if isinstance(path := try_to_load_from_cache(name, file), str):
                return Path(path).parent
    return None


def _missing_file(name: str, folder: Path) -> str:
    """The first small file that training needs and the cache does not have; empty if there is none."""
    from huggingface_hub import snapshot_download

    needed = [folder / "config.json"]
    if not any((folder / file).is_file() for file in VOCABULARY_FILES):
        needed.append(folder / "tokenizer.json")
    if missing := [path.name for path in needed if not path.is_file()]:
        return missing[0]
    for file in (*SETTINGS_FILES, CHAT_TEMPLATE_FILE):
        try:  # Newer versions of the library remember which of these optional files the model has.
            snapshot_download(name, allow_patterns=[file], local_files_only=True)
        except OSError:
            return file
    return ""


def _listed_files(name: str, *, timeout_s: float) -> list[str]:
    """The names of a model's files; empty if the server refuses, as some mirrors do.

    A thread asks, because the library's timeout does not cover looking up a host. `list_repo_files` would retry for long.
    """
    from huggingface_hub import model_info

    answer: Future[list[str]] = Future()

    def ask() -> None:
        try:
            answer.set_result([file.rfilename for file in model_info(name, timeout=timeout_s).siblings or []])
        except Exception as error:
            answer.set_exception(error)

    threading.Thread(target=ask, daemon=True).start()
    error = answer.exception(timeout_s)
    return [] if error and _is_refusal(error) else answer.result()


@contextmanager
def _without_progress_bars() -> Iterator[None]:
    """For a few small files, the library's bars would fill the screen."""
    from huggingface_hub.utils.tqdm import are_progress_bars_disabled, disable_progress_bars, enable_progress_bars

    with ExitStack() as stack:
        if not are_progress_bars_disabled():
            disable_progress_bars()
            stack.callback(enable_progress_bars)
        yield


@_without_progress_bars()
def _download(name: str, *, is_listed: bool) -> Path:
    from huggingface_hub import hf_hub_download, snapshot_download

    if is_listed:
        return Path(snapshot_download(name, allow_patterns=[*SMALL_FILES, f"{TEMPLATES_FOLDER}/*.jinja"]))
    folder = Path(hf_hub_download(name, "config.json")).parent
    for file in (*SMALL_FILES, f"{TEMPLATES_FOLDER}/tool_use.jinja"):  # the names of other templates are unknown
        try:
            hf_hub_download(name, file)
        except Exception as error:
            if not _is_refusal(error):
                raise
    return folder


def _is_refusal(error: BaseException) -> bool:
    """Whether the server has answered that it does not have this, as opposed to a failure of the network."""
    return _response(error)[0] in (403, 404)


def _response(error: BaseException) -> tuple[int, Mapping[str, str]]:
    """The HTTP status and the headers that caused an error; the status is 0 if there was no response."""
    for cause in (error, error.__cause__):
        if (response := getattr(cause, "response", None)) is not None:
            return response.status_code, response.headers
    return 0, {}


def _access_problem(name: str, error: Exception) -> str:
    """Why the Hub denies access; empty if it does not. It gives the same answer for a private model and a missing one."""
    from huggingface_hub import get_token

    status, headers = _response(error)
    code = headers.get("X-Error-Code")
    if status == 429:
        login = "" if get_token() else ", or run `hf auth login` for a higher limit"
        return f"the Hub does not send {name}, because it has had too many requests from you; try again later{login}"
    if status == 401 and get_token():
        return (
            f"the Hub refuses your token for {name}, which may have expired; replace HF_TOKEN, or run `hf auth login`"
        )
    if code == "GatedRepo":
        return f"{name} needs its owner's permission; ask for it on huggingface.co, then run `hf auth login`"
    if status == 401 or code == "RepoNotFound":
        hidden = "private and your token has no access to it" if get_token() else "private and you are not logged in"
        return (
            f"{name} is no folder, and on the Hugging Face Hub it is either missing, or {hidden}; correct the name, or "
            "run `hf auth login` with a token that may read it"
        )
    if status == 403 and "X-Error-Message" in headers and get_token():  # a proxy does not send this header
        return f"your token has no access to {name}; give it read access at huggingface.co/settings/tokens"
    return ""


def _failure(name: str, error: Exception, *, missing: str) -> DataError:
    from huggingface_hub.errors import HFValidationError

    if problem := _access_problem(name, error):
        return DataError(problem)
    if isinstance(error, HFValidationError):
        return DataError(f"{name} is neither a folder nor a model on the Hugging Face Hub; check its spelling")
    if _is_refusal(error):
        return DataError(f"the Hub's server or a proxy refuses to send {name}; check its spelling, or name a folder")
    is_timeout = isinstance(error, TimeoutError) or "Timeout" in type(error).__name__
    reason = "no answer" if is_timeout else one_line(error)
    cache = f", and the copy in the cache has no {missing}" if missing else ""
    return DataError(
        f"cannot download {name} from the Hugging Face Hub ({reason}){cache}; check the connection and HTTPS_PROXY, "
        "or name a folder"
    )
