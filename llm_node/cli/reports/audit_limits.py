"""Tells an organiser who admits strangers where audits cannot tell honest peers from others."""

from typing import TYPE_CHECKING

from protocol.run.membership import why_no_audits

if TYPE_CHECKING:
    from protocol.run.manifest import Manifest

MIN_RELIABLE_PARAMETERS = 30_000_000
"""On a smaller model, a fast GPU trains so many sequences between two proofs that each changes the weights too little."""
MIN_RELIABLE_SEQUENCES = 20_000
"""With less data, a fast GPU also reads the control sequences between two proofs."""


def audit_limit_lines(manifest: Manifest) -> list[str]:
    """Empty if audits work well in this run."""
    if why := why_no_audits(manifest):
        return [
            f"This run cannot audit public peers, because {why}.",
            f"Their updates get only a loss check, so they can slow the run. Their {manifest.unit} do not count towards "
            "its length.",
        ]
    if manifest.num_parameters < MIN_RELIABLE_PARAMETERS:
        cause = f"This model has fewer than {MIN_RELIABLE_PARAMETERS // 10**6}M parameters"
    elif manifest.train_tokens < MIN_RELIABLE_SEQUENCES * manifest.inner.sequence_tokens:
        cause = f"The data has fewer than {MIN_RELIABLE_SEQUENCES:,} sequences"
    else:
        return []
    return [
        f"{cause}, so an honest volunteer with a fast GPU may fail audits: it reads too many sequences per minute.",
        "Send such volunteers a trusted invitation link if you know them.",
    ]
