"""Tells an organiser how many volunteers the uplink can feed with data, and how many the trusted nodes can verify.

Speeds come from the records that the bootstrap node has seen. Where there are none, the text names its assumption.
"""

import math
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from averaging.config import DEFAULT_CONFIG
from bootstrap.creation.run_data import SHARD_TOKENS
from kernels import lattice
from llm_node.estimate.forecast import flops_per_token
from llm_node.estimate.peer_kinds import PEER_KINDS
from model.data.shards import token_dtype
from node.data.shard_supply import MAX_STORED_BYTES
from node.units import duration, rate, size, speed_text
from protocol.discovery.directory import NUM_SURVEYING_PEERS
from protocol.run.auditors import Auditors
from protocol.run.manifest import Manifest
from protocol.run.membership import why_no_audits
from protocol.run.sizes import initial_files_bytes

DATA_FRACTION = 0.5
"""The part of the organiser's uplink that data may use. Weights and the directory need the rest."""
NEWCOMER_FRACTION = 0.5
"""The part of the audits that newcomers may use. Renewals may need the rest."""
QUICK_UPLOAD_S = 600.0
_AUDIT = DEFAULT_CONFIG.defence.audit
_GPU = PEER_KINDS["rtx3060"]
_CPU = PEER_KINDS["cpu"]
_LABEL_CHARS = 10


@dataclass(frozen=True, kw_only=True)
class CrowdLimits:
    """What is known about a run before a crowd joins it. The run must have a dataset.

    Args:
        auditors: those that are online.
        speeds: the tokens per second of its verified volunteers so far.
        uplink_bytes_per_s: the organiser's, if it was given.
    """

    manifest: Manifest
    auditors: Auditors
    speeds: Sequence[float] = ()
    has_mirror: bool = False
    uplink_bytes_per_s: float | None = None

    def lines(self) -> list[str]:
        """The report for a terminal of 80 columns. A command has its own line, because `say` makes it longer."""
        rows = {"Data": self._data(), "Model": self._base_model(), "Audits": self._audits(), "Basis": self._basis()}
        wrapper = textwrap.TextWrapper(80, subsequent_indent=" " * _LABEL_CHARS, break_on_hyphens=False)
        texts = (f"  {label}".ljust(_LABEL_CHARS) + text for label, text in rows.items() if text)
        lines = [line for text in texts for line in wrapper.wrap(text)]
        if not self.has_mirror and any("mirror" in line for line in lines):
            lines.append("`llm-node mirror FOLDER` writes the files for a mirror.")
        return ["How many volunteers this run can take, by calculation:", *lines]

    def _data(self) -> str:
        each = self._tokens_per_s * self._token_bytes
        if self.has_mirror:
            return f"Your uplink sets no limit. The mirror sends each volunteer {rate(each)}."
        upload_s = self._data_bytes / (DATA_FRACTION * self._uplink)
        passing_on = f"all {size(self._data_bytes)} in {duration(max(upload_s, 1.0))}, and peers then pass the data on."
        if self._is_stored and upload_s <= QUICK_UPLOAD_S:
            return f"Your uplink sets no limit. It sends {passing_on}"
        number = DATA_FRACTION * self._uplink / each
        fed = f"feeds about {_volunteers(number)}" if number >= 1 else "cannot feed even one volunteer"
        text = f"Half of your uplink {fed}; each reads {size(3600 * each)} an hour."
        text += f" It sends {passing_on}" if self._is_stored else ""
        return f"{text} A mirror on a web server removes this limit, but makes the data public."

    def _base_model(self) -> str:
        pretrained = self.manifest.initial_state.pretrained
        if pretrained is None or self.has_mirror:
            return ""
        num_bytes = initial_files_bytes(self.manifest)
        source = "from the Hub. If it is gated or private, the" if pretrained.name else "from other nodes. The"
        return (
            f"Volunteers get the base model ({size(num_bytes)}) {source} first copy takes your uplink "
            f"{duration(max(num_bytes / self._uplink, 1.0))}; a mirror avoids that."
        )

    def _audits(self) -> str:
        if why_no_audits(self.manifest):
            return ""
        if notes := self.auditors.notes:
            nodes = f"The {len(notes)} trusted nodes that audit now" if len(notes) > 1 else "The node that audits now"
            speed = sum(self._audits_per_s(note.min_audit_s) for note in notes.values())
            text = f"{nodes} can verify {_arrivals(speed)}, by the measured speed."
        else:
            speed = self._audits_per_s(self._compute_s(_CPU.flops) / _AUDIT.bootstrap_time_fraction)
            text = (
                f"No audit speed is measured yet. Without a GPU, your node can verify {_arrivals(speed)} "
                f"(assumed: {_CPU.flops / 1e12:g} TFLOPS)."
            )
        if self.manifest.inner.lora_rank:
            text += " An audit runs the whole model, so adapters do not make it cheaper."
        gpu_speed = self._audits_per_s(self._compute_s(_GPU.flops) / _AUDIT.max_time_fraction)
        return (
            f"{text} A trusted peer with an RTX 3060 adds {_arrivals(gpu_speed)}; up to "
            f"{NUM_SURVEYING_PEERS} trusted peers share this work. Unverified training does not count."
        )

    def _basis(self) -> str:
        uplink = "as given" if self.uplink_bytes_per_s else "assumed; set it with --uplink-mbit"
        speed = "the median of the verified ones" if self.speeds else "assumed: an RTX 3060"
        return (
            f"Your uplink has {rate(self._uplink)} ({uplink}). A volunteer trains {speed_text(self._tokens_per_s)} "
            f"tokens/s ({speed}). The status page names the real bottleneck."
        )

    def _compute_s(self, flops: float) -> float:
        """Four forward passes for each pair, with two operations per weight and token."""
        return (
            4
            * _AUDIT.num_sequences
            * self.manifest.sequence_tokens
            * 2
            * self.manifest.model.num_active_parameters
            / flops
        )

    def _audits_per_s(self, interval_s: float) -> float:
        """An auditor's downloads also limit it. A claim has half of each of its shards."""
        manifest = self.manifest
        num_bytes: float = lattice.payload_bytes(min(_AUDIT.max_weights, manifest.num_trained))
        if not self._is_stored:
            shard_bytes = SHARD_TOKENS * self._token_bytes
            claim_bytes = self._tokens_per_s * manifest.sync.planned_round_s * self._token_bytes
            num_bytes += shard_bytes * min(math.ceil(2 * claim_bytes / shard_bytes), _AUDIT.num_sequences)
        return 1.0 / max(interval_s, num_bytes / (_AUDIT.max_traffic_fraction * manifest.sync.uplink_bytes_per_s))

    @property
    def _uplink(self) -> float:
        return self.uplink_bytes_per_s or self.manifest.sync.uplink_bytes_per_s

    @property
    def _tokens_per_s(self) -> float:
        return median(self.speeds) if self.speeds else _GPU.flops / flops_per_token(self.manifest)

    @property
    def _token_bytes(self) -> int:
        return token_dtype(self.manifest.model.vocab_size).itemsize

    @property
    def _data_bytes(self) -> int:
        return self.manifest.train_tokens * self._token_bytes

    @property
    def _is_stored(self) -> bool:
        """Whether each peer keeps the whole dataset."""
        return self._data_bytes <= MAX_STORED_BYTES


def _volunteers(number: float) -> str:
    rounded = round(float(f"{number:.2g}"))
    return f"{rounded:,} volunteer{'s' * (rounded != 1)}"


def _arrivals(audits_per_s: float) -> str:
    per_hour = 3600 * NEWCOMER_FRACTION * audits_per_s
    return (
        f"about {_volunteers(per_hour)} an hour"
        if per_hour >= 2
        else f"one volunteer every {duration(3600 / per_hour)}"
    )
