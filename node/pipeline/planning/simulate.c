/* The event simulation that simulate.py describes. The tests have the same operations in Python
   (reference_simulation.py), and both versions must agree to the last digit. */

#include <math.h>
#include <stdint.h>
#include <stdlib.h>

#define NONE (-1)
#define SAME_TIME_S 1e-12
#define NOTHING 1e-9
#define UNKNOWN (-1.0)
#define HOLD_FRACTION 0.9 /* as in node/pipeline/passes/forwarder.py */

typedef struct {
    int32_t num_nodes, path_length;
    double backward_multiplier, loss_multiplier, gap_s, gap_first_s;
    const double *forward_s, *link_s;    /* [nodes], [nodes, nodes] */
    const double *uplink_s, *downlink_s; /* [nodes]; NULL where connections are not shared */
    const int32_t *slots;                /* [nodes] */
} Case;

typedef struct {
    double free_at;
    double up, down;           /* speed that is left on its connections, payloads per second */
    int32_t num_up, num_down;  /* transfers on its connections whose speed is not known yet */
    int32_t slots;
    int32_t forward, others;   /* waiting microbatches: head of the list of each kind */
    int32_t unsent, is_sending; /* head of the list of microbatches that wait for its uplink; whether one holds it */
    int32_t wakes, is_touched; /* whether the event that it is free is queued; whether an event now concerns it */
} Node;

typedef struct {
    double arrived;
    int32_t task, next; /* the waiting task, and the next microbatch in the same list */
} Microbatch;

/* (time, microbatch, task): the task arrives at its node. (time, microbatch, ~task): the payload for that task is ready.
   (time, -1 - node, 0): the node is free. (time, -1 - node, -1): a turn on its uplink ends. */
typedef struct {
    double time;
    int32_t microbatch, task;
} Event;

typedef struct {
    double left, speed; /* fraction of the payload that is not sent yet; fraction sent per second */
    int32_t sender, receiver, microbatch, task;
} Transfer;

typedef struct {
    const Case *c;
    const int32_t *paths; /* [microbatches, path_length] */
    Node *nodes;
    Microbatch *microbatches;
    double *left; /* [microbatches, tasks]: time from a task's arrival to the end of its microbatch, if nothing waits */
    Event *events;
    Transfer *transfers;
    int32_t *touched;
    int32_t num_events, num_transfers, next_transfer; /* next_transfer ends first, at next_s */
    double transfers_at, next_s;
} State;

/* ---- the heap of events */

static int before(const Event *a, const Event *b) {
    if (a->time != b->time) return a->time < b->time;
    if (a->microbatch != b->microbatch) return a->microbatch < b->microbatch;
    return a->task < b->task;
}

static void push(State *s, double time, int32_t microbatch, int32_t task) {
    Event event = {time, microbatch, task};
    int32_t place = s->num_events++;
    for (; place > 0 && before(&event, &s->events[(place - 1) / 2]); place = (place - 1) / 2)
        s->events[place] = s->events[(place - 1) / 2];
    s->events[place] = event;
}

static Event pop(State *s) {
    Event first = s->events[0], last = s->events[--s->num_events];
    int32_t place = 0, child;
    while ((child = 2 * place + 1) < s->num_events) {
        if (child + 1 < s->num_events && before(&s->events[child + 1], &s->events[child])) child++;
        if (!before(&s->events[child], &last)) break;
        s->events[place] = s->events[child];
        place = child;
    }
    s->events[place] = last;
    return first;
}

/* ---- tasks: k forward passes, the loss, k backward passes */

static int32_t node_of(const State *s, int32_t microbatch, int32_t task) {
    int32_t k = s->c->path_length;
    return s->paths[(int64_t)microbatch * k + (task < k ? task : task == k ? 0 : 2 * k - task)];
}

static double duration_of(const State *s, int32_t microbatch, int32_t task) {
    double forward_s = s->c->forward_s[node_of(s, microbatch, task)];
    int32_t k = s->c->path_length;
    return task < k ? forward_s : forward_s * (task == k ? s->c->loss_multiplier : s->c->backward_multiplier);
}

static double link_of(const State *s, int32_t from, int32_t to) {
    return from == to ? 0.0 : s->c->link_s[(int64_t)from * s->c->num_nodes + to];
}

/* ---- transfers that share connections */

static double transmit_s(const Case *c, int32_t sender, int32_t receiver) {
    double up_s = c->uplink_s[sender], down_s = c->downlink_s[receiver];
    return up_s > down_s ? up_s : down_s;
}

static void advance(State *s, double now) {
    double passed_s = now - s->transfers_at;
    int32_t i;
    for (i = 0; i < s->num_transfers; i++) s->transfers[i].left -= s->transfers[i].speed * passed_s;
    s->transfers_at = now;
}

static void share(State *s) {
    Transfer *end = s->transfers + s->num_transfers, *each;
    int32_t num_left = s->num_transfers;
    for (each = s->transfers; each < end; each++) {
        Node *sender = &s->nodes[each->sender], *receiver = &s->nodes[each->receiver];
        double up_s = s->c->uplink_s[each->sender], down_s = s->c->downlink_s[each->receiver];
        sender->up = up_s > 0.0 ? 1.0 / up_s : INFINITY, receiver->down = down_s > 0.0 ? 1.0 / down_s : INFINITY;
        sender->num_up = receiver->num_down = 0;
        each->speed = UNKNOWN;
    }
    for (each = s->transfers; each < end; each++) s->nodes[each->sender].num_up++, s->nodes[each->receiver].num_down++;
    while (num_left) {
        double least = INFINITY;
        int32_t bottleneck = NONE, is_up = 1;
        for (each = s->transfers; each < end; each++) {
            const Node *sender = &s->nodes[each->sender], *receiver = &s->nodes[each->receiver];
            if (each->speed != UNKNOWN) continue;
            if (sender->up / sender->num_up < least) least = sender->up / sender->num_up, bottleneck = each->sender, is_up = 1;
            if (receiver->down / receiver->num_down < least)
                least = receiver->down / receiver->num_down, bottleneck = each->receiver, is_up = 0;
        }
        for (each = s->transfers; each < end; each++) {
            if (each->speed != UNKNOWN || (is_up ? each->sender : each->receiver) != bottleneck) continue;
            each->speed = least;
            s->nodes[each->sender].up -= least, s->nodes[each->sender].num_up--;
            s->nodes[each->receiver].down -= least, s->nodes[each->receiver].num_down--;
            num_left--;
        }
    }
    s->next_s = INFINITY;
    for (each = s->transfers; each < end; each++) {
        double end_s = s->transfers_at + each->left / each->speed;
        if (end_s < s->next_s) s->next_s = end_s, s->next_transfer = (int32_t)(each - s->transfers);
    }
}

/* In a list of microbatches that wait for an uplink, the link that points to the most urgent one. */
static int32_t *most_urgent(State *s, int32_t *list) {
    int32_t *best = list, *place;
    for (place = list; *place != NONE; place = &s->microbatches[*place].next)
        if (s->microbatches[*place].task <= s->microbatches[*best].task) best = place; /* older ones come later */
    return best;
}

static void send_next(State *s, double now, int32_t sender) {
    Node *node = &s->nodes[sender];
    int32_t *place = most_urgent(s, &node->unsent), chosen = *place;
    node->is_sending = chosen != NONE;
    if (node->is_sending) {
        int32_t task = s->microbatches[chosen].task;
        Transfer transfer = {1.0, UNKNOWN, sender, node_of(s, chosen, task), chosen, task};
        *place = s->microbatches[chosen].next;
        advance(s, now);
        s->transfers[s->num_transfers++] = transfer;
        share(s);
        push(s, now + HOLD_FRACTION * s->c->uplink_s[sender], -1 - sender, -1);
    }
}

static void queue_payload(State *s, Event event) {
    int32_t task = ~event.task, sender = node_of(s, event.microbatch, task - 1), receiver = node_of(s, event.microbatch, task);
    if (transmit_s(s->c, sender, receiver) > 0.0) {
        Microbatch waiting = {event.time, task, s->nodes[sender].unsent};
        s->microbatches[event.microbatch] = waiting, s->nodes[sender].unsent = event.microbatch;
        if (!s->nodes[sender].is_sending) send_next(s, event.time, sender);
    } else {
        push(s, event.time + link_of(s, sender, receiver), event.microbatch, task);
    }
}

static void end_transfers(State *s) {
    int32_t i, kept = 0;
    advance(s, s->next_s);
    s->transfers[s->next_transfer].left = 0.0; /* exactly, despite rounding */
    for (i = 0; i < s->num_transfers; i++) {
        Transfer each = s->transfers[i];
        if (each.left > NOTHING) {
            s->transfers[kept++] = each;
        } else {
            double rest_s = link_of(s, each.sender, each.receiver) - transmit_s(s->c, each.sender, each.receiver);
            push(s, s->transfers_at + (rest_s > 0.0 ? rest_s : 0.0), each.microbatch, each.task);
        }
    }
    s->num_transfers = kept;
    share(s);
}

static void carry(State *s) {
    for (;;) {
        if (s->num_transfers && (!s->num_events || s->next_s <= s->events[0].time)) {
            end_transfers(s);
        } else if (s->num_events && s->events[0].task < 0) {
            Event event = pop(s);
            if (event.microbatch < 0)
                send_next(s, event.time, -1 - event.microbatch);
            else
                queue_payload(s, event);
        } else {
            return;
        }
    }
}

/* ---- the iteration */

/* In a list of waiting microbatches, the link that points to the microbatch that arrived first. */
static int32_t *first_of(State *s, int32_t *list) {
    int32_t *best = list, *place;
    for (place = list; *place != NONE; place = &s->microbatches[*place].next) {
        double arrived = s->microbatches[*place].arrived, earliest = s->microbatches[*best].arrived;
        if (arrived < earliest || (arrived == earliest && *place < *best)) best = place;
    }
    return best;
}

static double run(State *s, int32_t num_microbatches, double cutoff_s, double *ends, double *starts) {
    const Case *c = s->c;
    int32_t tasks = 2 * c->path_length + 1, num_left = num_microbatches;
    double latest = 0.0;
    for (;;) {
        double now;
        int32_t num_touched = 0;
        if (c->uplink_s) carry(s);
        if (!s->num_events) return num_left ? INFINITY : latest;
        now = s->events[0].time;
        /* All events of this moment are handled before any node chooses its next task. */
        while (s->num_events && s->events[0].time <= now + SAME_TIME_S && s->events[0].task >= 0) {
            Event event = pop(s);
            int32_t number = event.microbatch < 0 ? -1 - event.microbatch : node_of(s, event.microbatch, event.task);
            Node *node = &s->nodes[number];
            if (event.microbatch < 0) {
                node->wakes = 0;
            } else {
                int32_t *list = event.task < c->path_length ? &node->forward : &node->others;
                Microbatch arrived = {now, event.task, *list};
                if (now + s->left[(int64_t)event.microbatch * tasks + event.task] > cutoff_s) return INFINITY;
                s->microbatches[event.microbatch] = arrived, *list = event.microbatch;
            }
            if (!node->is_touched) node->is_touched = 1, s->touched[num_touched++] = number;
        }
        while (num_touched) {
            int32_t number = s->touched[--num_touched], chosen, task;
            Node *node = &s->nodes[number];
            node->is_touched = 0;
            if (node->free_at <= now + SAME_TIME_S) {
                int32_t *place = first_of(s, &node->others), *entering = first_of(s, &node->forward);
                double end;
                if (*entering != NONE && node->slots > 0 &&
                    (*place == NONE || s->microbatches[*entering].arrived < s->microbatches[*place].arrived ||
                     (s->microbatches[*entering].arrived == s->microbatches[*place].arrived && *entering < *place)))
                    place = entering;
                if (*place == NONE) continue;
                chosen = *place, task = s->microbatches[chosen].task, *place = s->microbatches[chosen].next;
                if (now + s->left[(int64_t)chosen * tasks + task] > cutoff_s) return INFINITY;
                node->slots += task < c->path_length ? -1 : task > c->path_length;
                if (starts) starts[(int64_t)chosen * tasks + task] = now;
                end = now + duration_of(s, chosen, task);
                node->free_at = end + (task ? c->gap_s : c->gap_first_s);
                if (task + 1 == tasks) {
                    num_left--, ends[chosen] = end;
                    if (end > latest) latest = end;
                } else {
                    int32_t next = node_of(s, chosen, task + 1), is_shared = c->uplink_s && next != number;
                    push(s, is_shared ? end : end + link_of(s, number, next), chosen, is_shared ? ~(task + 1) : task + 1);
                }
            }
            if ((node->forward != NONE || node->others != NONE) && !node->wakes)
                node->wakes = 1, push(s, node->free_at, -1 - number, 0);
        }
    }
}

/* Returns the seconds that the iteration takes; infinity if it never ends, or would end after cutoff_s; NaN if there is
   not enough memory. ends [microbatches] receives the time at which each microbatch ended. Unless it is NULL,
   starts [microbatches, tasks] receives the time at which each task started. */
double llm_node_simulate(const Case *c, int32_t num_microbatches, const int32_t *paths, double cutoff_s, double *ends, double *starts) {
    size_t n = c->num_nodes, m = num_microbatches, tasks = 2 * (size_t)c->path_length + 1;
    char *memory = calloc(1, n * (sizeof(Node) + 2 * sizeof(Event) + sizeof(int32_t)) +
                                 m * (sizeof(Microbatch) + tasks * sizeof(double) + sizeof(Event) + sizeof(Transfer)));
    State s = {0};
    double result;
    int32_t i, t;
    if (!memory) return NAN;
    s.c = c, s.paths = paths, s.nodes = (Node *)memory;
    s.microbatches = (Microbatch *)(s.nodes + n), s.left = (double *)(s.microbatches + m);
    s.events = (Event *)(s.left + m * tasks), s.transfers = (Transfer *)(s.events + 2 * n + m);
    s.touched = (int32_t *)(s.transfers + m);
    for (i = 0; i < c->num_nodes; i++)
        s.nodes[i].slots = c->slots[i], s.nodes[i].forward = s.nodes[i].others = s.nodes[i].unsent = NONE;
    for (i = 0; i < num_microbatches; i++) {
        double left = 0.0;
        for (t = (int32_t)tasks - 1; t >= 0; t--) {
            if (t + 1 < (int32_t)tasks) left += link_of(&s, node_of(&s, i, t), node_of(&s, i, t + 1));
            left += duration_of(&s, i, t);
            s.left[i * tasks + t] = left;
        }
        push(&s, 0.0, i, 0);
    }
    result = run(&s, num_microbatches, cutoff_s, ends, starts);
    free(memory);
    return result;
}
