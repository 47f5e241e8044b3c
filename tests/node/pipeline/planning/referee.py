"""A second, simple implementation of the published cost model and of the rules for plans.

Tests compare the planner with it. It shares no code with the planner: cases and plans are decoded JSON.
"""

import heapq
import itertools
from typing import Any

Json = dict[str, Any]


def replay(case: Json, plan: Json) -> float | None:
    """Simulate an iteration, in which each node computes its tasks in the order of their arrival.

    Returns:
        The length of the iteration in seconds; None if it never ends, because micro-batches wait for each other.
    """
    forward_s, link_s = case["forward_s"], case["link_s"]
    tasks: list[list[tuple[int, str, float]]] = []
    for planned in plan["microbatches"]:
        path = planned["path"]
        tasks.append(
            [(node, "F", forward_s[node]) for node in path]
            + [(path[0], "L", case["loss_multiplier"] * forward_s[path[0]])]
            + [(node, "B", case["backward_multiplier"] * forward_s[node]) for node in reversed(path)]
        )
    free_at, slots = [0.0] * case["num_nodes"], [case["slots_per_node"]] * case["num_nodes"]
    waiting: list[list[tuple[float, int, int]]] = [[] for _ in free_at]
    done: list[float | None] = [None] * len(tasks)
    tick = itertools.count()
    events: list[tuple[float, int, int, str, int, int]] = [
        (0.0, 1, next(tick), "arrive", microbatch, 0) for microbatch in range(len(tasks))
    ]
    heapq.heapify(events)
    while events:
        now, touched = events[0][0], set()
        while events and events[0][0] <= now + 1e-12:
            _, _, _, what, first, index = heapq.heappop(events)
            node = first if what == "free" else tasks[first][index][0]
            if what == "arrive":
                waiting[node].append((now, first, index))
            touched.add(node)
        for node in touched:
            # Only a forward pass needs a free slot.
            ready = [task for task in waiting[node] if slots[node] > 0 or tasks[task[1]][task[2]][1] != "F"]
            if free_at[node] > now + 1e-12 or not ready:
                continue
            chosen = min(ready)
            waiting[node].remove(chosen)
            _, microbatch, index = chosen
            _, kind, duration = tasks[microbatch][index]
            slots[node] += {"F": -1, "B": 1, "L": 0}[kind]
            end = now + duration
            free_at[node] = end + (case["gap_first_s"] if index == 0 else case["gap_s"])
            heapq.heappush(events, (free_at[node], 0, next(tick), "free", node, 0))
            if index + 1 < len(tasks[microbatch]):
                there = tasks[microbatch][index + 1][0]
                arrival = end + (link_s[node][there] if there != node else 0.0)
                heapq.heappush(events, (arrival, 1, next(tick), "arrive", microbatch, index + 1))
            else:
                done[microbatch] = end
    ends = [end for end in done if end is not None]
    return max(ends) if len(ends) == len(done) else None


def violations(case: Json, plan: Json) -> list[str]:
    """The rules that a plan breaks, in words."""
    if sorted(node for stage in plan["partition"] for node in stage) != list(range(case["num_nodes"])):
        return ["partition does not hold every node once"]
    if case.get("partition") and [*map(sorted, plan["partition"])] != [*map(sorted, case["partition"])]:
        return ["partition differs from that of the case"]
    found = []
    sizes = [len(stage) for stage in plan["partition"]]
    if sizes != case["stage_sizes"]:
        found.append(f"stage sizes {sizes} differ from {case['stage_sizes']}")
    stage_of = {node: stage for stage, nodes in enumerate(plan["partition"]) for node in nodes}
    slots = case["slots_per_node"]
    slots = slots if isinstance(slots, list) else [slots] * case["num_nodes"]
    due = [case.get("microbatches_per_node") or num_slots * case["rounds"] for num_slots in slots]
    starts, visits = dict.fromkeys(plan["partition"][0], 0), [0] * case["num_nodes"]
    for number, microbatch in enumerate(plan["microbatches"]):
        path = microbatch["path"]
        stages = [stage_of.get(node, -1) for node in path]
        is_wrong = len(path) != case["path_length"] or -1 in stages or len(set(stages)) != len(stages)
        is_wrong |= len(stages) == len(sizes) and stages != sorted(stages)
        if is_wrong or stages[0] != 0:
            found.append(f"micro-batch {number}: path {path} visits stages {stages}")
            continue
        furthest = swaps = 0
        for stage in stages[1:]:
            if abs(stage - furthest) > 4 or furthest - stage > 1:
                found.append(f"micro-batch {number}: step from {furthest} to {stage}")
            swaps += stage < furthest
            furthest = max(furthest, stage)
        if swaps > 2:
            found.append(f"micro-batch {number}: {swaps} swaps")
        starts[path[0]] += 1
        for node in path:
            visits[node] += 1
    found += [f"node {node} starts {count}, not {due[node]}" for node, count in starts.items() if count != due[node]]
    most = case.get("max_visits") or due
    return found + [f"node {node} visited {count} times" for node, count in enumerate(visits) if count > most[node]]
