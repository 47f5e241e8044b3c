"""What a full table forgets."""

from hypothesis import given
from hypothesis import strategies as st

from protocol.helpers.bounded_table import BoundedTable, Priority, Rank


def table_of(limit: int) -> BoundedTable[int, Priority]:
    return BoundedTable(limit, priority_of=lambda _, priority: priority)


def test_equal_entries_are_evicted_in_the_order_of_their_last_writing() -> None:
    evicted: list[str] = []
    table = BoundedTable[str, int](3, on_evict=lambda key, _: evicted.append(key))
    for key in "abcad":
        table[key] = 0
    assert (list(table), evicted) == (["c", "a", "d"], ["b"])


@given(st.lists(st.sampled_from(Rank), max_size=200))
def test_no_entry_is_evicted_while_one_of_a_lower_rank_stays(ranks: list[Rank]) -> None:
    def check(_key: int, evicted: Priority) -> None:
        assert all(evicted.rank <= kept.rank for kept in table.values())

    table = BoundedTable[int, Priority](32, priority_of=lambda _, priority: priority, on_evict=check)
    for number, rank in enumerate(ranks):
        table[number] = Priority(rank)
        assert min(number + 1, 30) <= len(table) <= 32


def test_a_flood_from_one_invitation_displaces_only_its_own_entries() -> None:
    table = table_of(64)
    table.update(dict.fromkeys(range(20), Priority(account="club")))
    table.update(dict.fromkeys(range(20, 1000), Priority(account="forum")))
    assert table.keys() >= {*range(20), 999}


def test_a_rank_counts_as_it_is_at_the_eviction() -> None:
    verified: set[int] = set()
    table = BoundedTable[int, None](8, priority_of=lambda key, _: Priority(Rank.VERIFIED * (key in verified)))
    table[0] = None
    verified.add(0)
    table.update(dict.fromkeys(range(1, 100)))
    assert 0 in table


def test_the_limit_is_on_the_sum_of_the_present_sizes() -> None:
    table = BoundedTable[str, bytes](10, size_of=len)
    table.update(a=bytes(6), b=bytes(4))
    table["a"] = bytes(2)
    del table["b"]
    table["c"] = bytes(8)
    assert list(table) == ["a", "c"]
    table["d"] = bytes(11)
    assert not table


def test_a_flood_asks_for_few_priorities_per_entry() -> None:
    asked: list[int] = []

    def priority_of(key: int, _value: None) -> Priority:
        asked.append(key)
        return Priority()

    BoundedTable(1024, priority_of=priority_of).update(dict.fromkeys(range(10_000)))
    assert len(asked) < 16 * 10_000
