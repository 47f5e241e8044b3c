"""The name of every file in a home. No other module makes up such a name, and a test fails for a file that is not here.

    <home>/                  `HomeFile`: the key and the owner's limits
    <home>/runs/<run id>/    `RunFile`: everything of one run, whichever command has made it
    <home>/organiser/        `OrganiserFile`: the invitations, which hold for all runs, and the notes on drafts

A *draft* is a run that `init` has prepared, and whose id is not final yet. Its blobs wait in the folder `prepared`, and its
`private_files` in the folder `organiser`. They go to the run's folder when it is published.

Small files have a second copy, `<name>.copy` (protocol/helpers/state_files.py). If you rename a file or change the
meaning of its content, add a step to migrations.py. The comment beside each name goes into docs/reference/home.md.
"""

import hashlib
from pathlib import Path

from protocol.run.manifest import InitialStateSpec, Manifest


class HomeFile:
    """The files and folders at the top of a home."""

    FORMAT = "format"  # the stored format of the files outside the runs
    MIGRATION_LOCK = "format.lock"  # held during a migration
    IDENTITY = "identity.key"  # the node's secret key
    LIMITS = "limits.toml"  # the owner's limits; you may edit it
    PAUSE = "pause"  # the pause that the owner has asked for
    TRAFFIC = "traffic.json"  # this month's traffic
    PUBLIC_NODES = "public_nodes.txt"  # the IPFS nodes that have answered
    SERVICE_LOG = "service.log"  # the output of the service on macOS
    RUNS = "runs"  # a folder for each run
    ORGANISER = "organiser"  # the organiser's invitations and drafts
    PREPARED = "prepared"  # the blobs of drafts, and second names for those of runs, so that a base is converted once
    PREPARED_LOCK = "prepared.lock"  # held while a run is being prepared
    RELAY = "relay"  # the home of `llm-node relay`
    RELAY_REVOCATIONS = "revocations.json"  # the keys that a relay server refuses


class OrganiserFile:
    """The files in the folder `organiser`. A `*` stands for a hash."""

    INVITATIONS = "invitations.json"  # the invitations and their revocations
    DRAFT = "*.draft"  # a note on a run that `init` has prepared
    PRIVATE_TEXT = "*.tokens"  # the private held-out set
    PARTS_JOB = "*.parts.json"  # how to prepare the rest of a large dataset
    BASE_PATH = "*.path"  # where the base model came from
    LINEAGE = "*.lineage.json"  # the runs that a run continues, and whether they may have trained its held-out set


class RunFile:
    """The files and folders of a run. The folder of a stage has some of them too."""

    MANIFEST = "manifest.bin"  # the signed manifest
    LAST_START = "last-start"  # when a node has last started the run; commands take the latest run by default
    FORMAT = "format"  # the stored format after a migration; without this file, the manifest's format holds
    ORIGIN = "origin.json"  # the options with which `train` or `Host` has made the run
    EXPORTS = "exports.json"  # where the model was exported
    SCORES = "scores.json"  # the scores that `train` and `evaluate` have measured
    PRIVATE = "private"  # the organiser's private held-out set and notes
    PEER = "peer"  # the home of the peer inside `train` or `Host`, which needs a key of its own
    BLOBS = "blobs"  # data, base weights and snapshots, named by their hashes
    PINS = "pins.json"  # which blobs must not be deleted
    CHECKPOINTS = "checkpoints"  # this peer's training state
    BEST_WEIGHTS = "best"  # this peer's weights with the lowest held-out loss, until the run has ended
    LAST_WEIGHTS = "last"  # this peer's last weights, if the run has ended with others
    EVENTS = "events.jsonl"  # the log
    CONTROL = "control.bin"  # the newest control record
    REVOCATIONS = "revocations.bin"  # the signed revocations, which a revoked peer gets in place of the control record
    CERTIFICATE = "certificate.bin"  # this peer's proof of its invitation
    REPUTATIONS = "reputations.json"  # the verdicts on public peers
    PUBLIC_TOKENS = "public-tokens.json"  # the counted tokens of verified peers
    AUDIT_DOWNLOADS = "blobs-audited"  # blobs that were downloaded for audits
    HUB_DOWNLOAD = "hub-download"  # unfinished downloads from the Hugging Face Hub
    HUB_DIFFERS = "hub-differs"  # a mark that the Hub's weights do not match the manifest

    # Addresses
    PEERS = "peers.json"  # the addresses of the peers that this node has met
    VIA = "via.json"  # the addresses that the owner has joined through
    LOCAL_ADDRESSES = "local.json"  # where programs on this machine reach the node
    LINK_ADDRESSES = "addresses.json"  # the addresses for new invitation links
    LINK_RELAYS = "relays.json"  # the public relays for new invitation links

    # A bootstrap node
    APPROVED = "approved.json"  # the list of approved checkpoints
    LENGTH = "length.json"  # the state of a default length that grows
    SAMPLES = "samples.json"  # the texts that the model has written for the status page
    SPARES = "spares"  # second copies of the small blobs that every peer needs
    STATUS = "status.db"  # the peers' history, for the status page
    TIMELINE = "timeline.json"  # the loss curve
    WANDB = "wandb"  # the files of `--wandb`

    # Local data
    LOCAL_HELDOUT = "local_heldout.bin"  # this site's held-out data
    NOISY_SIZE = "noisy_size.txt"  # the size of this site's data, with the noise of `--noise`

    # A pipeline
    STAGES = "stages"  # a folder for each stage that this machine holds
    STAGE_COPIES = "copies.json"  # this machine's backups of stages
    STAGE_VERSIONS = "versions.json"  # the newest known version of each stage


def peer_folder(folder: Path) -> Path:
    """The folder that the peer inside `train` or `Host` has for the run in `folder`."""
    return folder / RunFile.PEER / HomeFile.RUNS / folder.name


def checkpoint_files(folder: Path) -> list[Path]:
    """The checkpoints of the run in this folder, with those of its stages."""
    pattern = f"{RunFile.CHECKPOINTS}/*.checkpoint"
    return [*folder.glob(pattern), *folder.glob(f"{RunFile.STAGES}/*/{pattern}")]


def private_text_file(folder: Path, heldout: str) -> Path:
    """The file with the tokens on which checkpoints are checked, for the run whose public held-out set is the blob `heldout`.

    An attacker could train on the public set, so that bad weights seem good.
    """
    return folder / OrganiserFile.PRIVATE_TEXT.replace("*", heldout)


def job_file(folder: Path, manifest: Manifest) -> Path:
    """The file that says how to prepare the rest of a large dataset."""
    return folder / OrganiserFile.PARTS_JOB.replace(
        "*", f"{str(manifest.data.index)[:16]}-{manifest.data.expected_tokens}"
    )


def base_path_file(folder: Path, state: InitialStateSpec) -> Path:
    """The file that has the absolute path or the Hub name of the model with these weights.

    Another organiser can use the same weights and claim another origin for them. That gives another file.
    """
    origin = (state.pretrained.name, state.pretrained.revision) if state.pretrained else ()
    return folder / OrganiserFile.BASE_PATH.replace(
        "*", hashlib.sha256(" ".join([*state.blobs, *origin]).encode()).hexdigest()
    )


def lineage_file(folder: Path, manifest: Manifest) -> Path:
    """The file that names the parents of the run with these initial weights and this data."""
    key = " ".join([*manifest.blobs, str(manifest.data.index), manifest.data.heldout])
    return folder / OrganiserFile.LINEAGE.replace("*", hashlib.sha256(key.encode()).hexdigest())


def private_files(folder: Path, manifest: Manifest) -> list[Path]:
    """The files that `init` may write into `folder` for a run, and that no other node gets.

    They are not named by the run's id, because the manifest may still be edited.
    """
    if manifest.kind == "custom":
        return []
    return [
        private_text_file(folder, manifest.data.heldout),
        job_file(folder, manifest),
        base_path_file(folder, manifest.initial_state),
        lineage_file(folder, manifest),
    ]
