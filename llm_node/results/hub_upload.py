"""Uploads an export to the Hugging Face Hub, in one commit.

A new repository is private, because a model can recite its training data, and publishing cannot be undone.
"""

from collections.abc import Sequence
from pathlib import Path

from huggingface_hub import CommitOperationAdd, CommitOperationDelete, HfApi, get_token
from huggingface_hub.errors import HfHubHTTPError, HFValidationError

from llm_node.results.export_folder import is_model_file
from protocol.errors import UserError
from protocol.helpers.safe_text import escaped

_PROBLEMS = {
    401: "the Hub does not accept your token; run `hf auth login`",
    403: "your token may not write there; check the owner in the name, or run `hf auth login` with a token for writing",
}


def push_to_hub(folder: Path, *, names: Sequence[str], repository: str, force: bool) -> str:
    """Upload the files `names` of a folder, and return the address of the model's page.

    Args:
        repository: OWNER/MODEL, or MODEL for the user's own account.
        force: replace the model in an existing repository, which stays as public or private as it is.

    Raises:
        UserError: the user is not logged in, the Hub refuses, or the network fails.
    """
    try:
        if get_token():
            return _upload(folder, names=names, repository=repository, force=force)
        problem = "you are not logged in; run `hf auth login`, or set HF_TOKEN"
    except FileExistsError:
        problem = "it exists already; choose another name, or add --force to replace its model"
    except HFValidationError:
        problem = "this is not a valid name; write it as OWNER/MODEL"
    except Exception as error:  # errors of the HTTP library, which differs between versions of huggingface_hub
        status = getattr(error.response, "status_code", 0) if isinstance(error, HfHubHTTPError) else 0
        reason = getattr(error, "server_message", None) or str(error).strip() or type(error).__name__
        problem = _PROBLEMS.get(status, f"{escaped(reason.splitlines()[0])}; check your connection and try again")
    raise UserError(f"the export is in {folder}, but it was not uploaded to {repository}: {problem}")


def _upload(folder: Path, *, names: Sequence[str], repository: str, force: bool) -> str:
    api = HfApi()
    created = api.create_repo(repository, private=True, exist_ok=True)
    present = api.list_repo_files(created.repo_id)
    # A failed upload leaves a private repository with only the Hub's own file.
    if not force and (set(present) - {".gitattributes"} or not api.model_info(created.repo_id).private):
        raise FileExistsError
    stale = [name for name in present if is_model_file(name.partition("/")[0]) and name not in names]
    api.create_commit(
        created.repo_id,
        [*map(CommitOperationDelete, stale), *(CommitOperationAdd(name, folder / name) for name in names)],
        commit_message="Upload a model trained with llm-node",
    )
    return str(created)
