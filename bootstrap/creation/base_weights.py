"""Stores the weights of the pretrained model that a new run starts from.

Weights on the Hub are converted while they are downloaded, and are not put into the Hugging Face cache. Each finished blob gets
a note `<blob>.<hash of the source>-<number of the file>`. So an interrupted `init` continues, and a second run from the same
model needs no download. A note is deleted with its blob (node/peer/stored_runs.py).
"""

import contextlib
import fcntl
import hashlib
import os
import shutil
import threading
from collections.abc import Container, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import torch
from pydantic import BaseModel
from torch import Tensor

from bootstrap.creation.source_reader import Progress
from model.architectures.lora import quantizable_weights
from model.data.reading.report import ReadReport
from model.formats.base_files import plan_files
from model.formats.conversion import Conversion, in_order
from model.formats.hub_download import download_span, hub_sources
from model.formats.huggingface import local_sources, read_json, weight_files
from model.formats.model_folder import check_cached
from model.formats.pretrained_tensors import Downloader, PretrainedTensors, SourceFile
from model.formats.weights import Buffer, decode_tensors
from model.hardware.mapped_memory import map_file
from model.training.early_upload import EarlyUpload, is_uploaded_early
from model.training.initial_model import on_meta_device
from model.training.weight_files import note_finite
from node.units import size
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.run.manifest import MAX_UNQUANTIZED_LAYERS, Dtype, Manifest
from protocol.version import STORED_FORMAT


class _Note(BaseModel):
    number: int
    num_files: int
    dtype: Dtype
    is_frozen: bool | None
    """None if the file is the same with and without adapters."""


class BaseWeights:
    """The weights of `model`, which is a folder or a name on the Hub. `folder` has its config.json.

    Args:
        upload_to: a device that will train with them in this process (model/training/early_upload.py).
    """

    def __init__(
        self,
        draft: Manifest,
        *,
        model: str,
        folder: Path,
        store: BlobStore,
        progress: Progress,
        upload_to: torch.device | None = None,
    ) -> None:
        self._draft = draft
        self._model = model
        self._folder = folder
        self._store = store
        self._progress = progress
        self._is_frozen = draft.inner.lora_rank > 0
        self._upload = EarlyUpload(upload_to if is_uploaded_early(draft) else None)
        self._report = ReadReport()
        self._blobs: dict[int, BlobId] = {}
        self._has_stopped = threading.Event()

    def store(self) -> tuple[list[BlobId], Dtype]:
        """Make the files that are not here yet; returns all files, and the model's precision.

        Raises:
            UserError: the weights cannot be used or downloaded, or the disk is too small.
        """
        try:
            key = self._source_hash()
            with _lock(self._store.root), self._upload:
                note = self._find_stored(key)
                dtype = note.dtype if note and len(self._blobs) == note.num_files else self._convert(key)
        except OSError as error:
            raise UserError(
                f"cannot store the weights of {self._model} in {self._store.root}: {error.strerror}; free some space "
                "there, and run the same command to continue"
            ) from None
        return [blob for _, blob in sorted(self._blobs.items())], dtype

    def _source_hash(self) -> str:
        version: object = self._model, self._folder.name  # the cache names the folder after the commit
        if os.path.isdir(self._model):
            version = local_sources(self._folder), [path.stat().st_ctime_ns for path in weight_files(self._folder)]
        facts = (
            STORED_FORMAT,
            version,
            read_json(self._folder / "config.json"),
            self._draft.transformers,
            self._draft.initial_state.stored_bits,
        )
        return hashlib.sha256(repr(facts).encode()).hexdigest()[:32]

    def _find_stored(self, key: str) -> _Note | None:
        note = None
        paths = [path for path in self._store.root.glob(f"*.{key}-*") if path.with_suffix("").is_file()]
        report = ReadReport(total_bytes=sum(path.with_suffix("").stat().st_size for path in paths))
        for path in paths:
            self._progress("Checking the stored weights", report)
            with contextlib.suppress(ValueError):  # the note or its blob is damaged, so the file is made again
                note = _Note.model_validate_json(path.read_bytes())
                if note.is_frozen in (None, self._is_frozen):
                    report.done_bytes += self._store.checked_path(BlobId(path.stem)).stat().st_size
                    self._add(note.number, BlobId(path.stem), num_files=note.num_files)
        return note

    def _add(self, number: int, blob: BlobId, *, num_files: int) -> None:
        self._blobs[number] = blob
        if not (self._draft.transformers and number == num_files - 1):  # that file has its vision and audio parts
            self._upload.add(decode_tensors(map_file(self._store.path(blob))))

    def _convert(self, key: str) -> Dtype:
        scratch = self._store.root / f"download-{key}"
        for path in scratch.glob("*"):
            if (
                path.stat().st_mtime < psutil.boot_time()
            ):  # a power cut can leave holes, and parts of files have no hash
                path.unlink()
        sources = local_sources(self._folder) if os.path.isdir(self._model) else hub_sources(self._model, self._folder)
        with ThreadPoolExecutor(1) as thread:
            # This reads the same pages as the conversion, so the disk reads them once.
            checking = thread.submit(self._check_cached, [file for file in sources if file.is_local])
            try:
                dtype = self._store_files(sources, key=key, scratch=scratch, checking=checking)
            except UserError:
                checking.result()  # a damaged file is the better explanation
                raise
            finally:
                self._has_stopped.set()
        for folder in self._store.root.glob("download-*"):  # also those of models that the organiser has given up
            shutil.rmtree(folder)
        return dtype

    def _store_files(self, sources: list[SourceFile], *, key: str, scratch: Path, checking: Future[None]) -> Dtype:
        """A file gets its note only after `checking` has passed, so that damaged weights are never used again."""
        tensors = PretrainedTensors(sources, model=self._model, downloader=Downloader(self._append, scratch))
        conversion = Conversion.for_run(tensors, self._draft)
        plan = plan_files(conversion, self._draft, config=read_json(self._folder / "config.json"))
        missing = in_order({number: file for number, file in enumerate(plan) if number not in self._blobs})
        downloaded_bytes = sum(path.stat().st_size for path in scratch.glob("*"))
        self._check_disk(conversion.peak_disk_bytes(missing.values()) - downloaded_bytes)
        remote_bytes = [tensors.size_bytes([*file.sources, *file.ties], only_remote=True) for file in plan]
        sizes = remote_bytes if any(remote_bytes) else [file.size_bytes for file in plan]
        done_bytes = downloaded_bytes + sum(sizes[number] for number in self._blobs)
        self._report = ReadReport(done_bytes=done_bytes, total_bytes=sum(sizes))
        dtype = tensors.dtype()
        notes: list[_Note] = []
        for number, file in missing.items():
            chunks = conversion.chunks(file)
            blob = self._store.put_chunks(chunks if any(remote_bytes) else self._count_progress(chunks, "Converting"))
            self._store.partial_path(blob).unlink(missing_ok=True)  # a damaged copy
            note_finite(blob)
            self._add(number, blob, num_files=len(plan))
            differs = any(tensors.is_fp32(name) or tensors.is_4_bit(name) for name in file.sources)
            is_frozen = self._is_frozen if differs else None
            notes.append(_Note(number=number, num_files=len(plan), dtype=dtype, is_frozen=is_frozen))
            if checking.done() or any(remote_bytes) or len(self._blobs) == len(plan):
                checking.result()
                for note in notes:
                    path = self._store.root / f"{self._blobs[note.number]}.{key}-{note.number}"
                    path.write_text(note.model_dump_json())
                notes.clear()
        return dtype

    def _check_cached(self, files: list[SourceFile]) -> None:
        """The Hub's hash of a file cannot be divided among threads, so each file gets one."""

        def check(file: SourceFile) -> None:
            if not self._has_stopped.is_set():
                check_cached([Path(file.place)])

        with ThreadPoolExecutor(os.process_cpu_count()) as threads:
            list(threads.map(check, files))

    def _check_disk(self, needed_bytes: int) -> None:
        disk = shutil.disk_usage(self._store.root)
        if disk.total and disk.free < needed_bytes:  # some network drives report no sizes
            raise UserError(
                f"the weights of {self._model} need about {size(needed_bytes)} more disk space, and {size(disk.free)} "
                f"are free in {self._store.root}; free some space or choose another --home"
            )

    def _append(self, url: str, span: range, path: Path) -> None:
        with path.open("ab") as file:
            file.writelines(self._count_progress(download_span(url, span, name=self._model), "Downloading"))

    def _count_progress(self, chunks: Iterable[Buffer], verb: str) -> Iterator[Buffer]:
        for chunk in chunks:
            yield chunk
            self._report.done_bytes += len(chunk)
            self._progress(f"{verb} the weights", self._report)


@contextlib.contextmanager
def _lock(folder: Path) -> Iterator[None]:
    """Two commands that append to the same download would damage it. The second one waits."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        with contextlib.suppress(OSError):  # some network drives have no locks
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def stored_sizes(draft: Manifest, blobs: Iterable[BlobId], store: BlobStore) -> Mapping[str, object]:
    """`stored_bytes`, `unquantized_layers` and `num_quantized` of the `InitialStateSpec` with these files."""
    quantizable = quantizable_weights(on_meta_device(draft, None)) if draft.initial_state.stored_bits == 4 else {}
    stored_bytes = 0
    quantized = set[str]()
    for blob in blobs:
        data = map_file(store.path(blob))
        stored_bytes += len(data)
        quantized |= {name for name, tensor in decode_tensors(data).items() if not tensor.is_floating_point()}
    return {"stored_bytes": stored_bytes, **quantization_fields(quantizable, quantized=quantized)}


def quantization_fields(quantizable: Mapping[str, Tensor], *, quantized: Container[str]) -> dict[str, Any]:
    """`unquantized_layers` and `num_quantized` if the named ones of a model's `quantizable_weights` have 4 bits."""
    layers = [name.removesuffix(".weight") for name in quantizable if name not in quantized]
    return {
        "unquantized_layers": layers[:MAX_UNQUANTIZED_LAYERS],
        "num_quantized": sum(weight.numel() for name, weight in quantizable.items() if name in quantized),
    }
