"""Public peers prove that they train, and other nodes audit these proofs.

    volunteer                                        auditor (any trainer, or the bootstrap node)
    trains on its own order of the data
    commits to the part that it has read,   ──────►  notes the claim (claims.py)
    and to the hash of its proof (prover.py)         at a secret time, downloads the proof (auditor.py)
                                                     picks claimed and control sequences in secret
                                                     tests whether the proof has learnt the claimed ones (proof.py)

Start with proof.py. audit_queue.py chooses the next peer, and budget.py limits the cost.
averaging/defence/reputations.py turns the results into verdicts.
public_tokens.py counts the claims of verified peers.
"""
