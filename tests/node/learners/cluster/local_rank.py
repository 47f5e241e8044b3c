"""The main function of another rank, at normal priority.

At its usual low priority and beside other tests, a rank compiles for longer than rank 0 waits for it.
"""

from node.computing import compute
from node.learners.cluster.local import _main


def main(*place: object) -> None:
    compute.NICENESS = 0
    _main(*place)
