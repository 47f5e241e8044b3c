"""Real models for tests and benchmarks that also give them to other programs."""

from pathlib import Path

from huggingface_hub import hf_hub_download

from model.formats.hub_download import download_small_files
from model.formats.huggingface import weight_files


def download(name: str) -> Path:
    """The model's folder in the Hugging Face cache, with its weights."""
    folder = download_small_files(name)
    for path in weight_files(folder) or [folder / "model.safetensors"]:
        if not path.is_file():
            hf_hub_download(name, path.name)
    return folder
