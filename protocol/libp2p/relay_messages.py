"""The protobuf messages of libp2p's circuit relay v2 (https://github.com/libp2p/specs/blob/master/relay/circuit-v2.md).

They are described in Python, so no protoc and no generated code are needed. Only the fields that the relay uses are
listed; protobuf skips the others. Enums are declared as int32, which has the same encoding. The messages have their own
descriptor pool, because the global one does not allow two libp2p implementations in one process.
"""

from enum import IntEnum
from typing import Any

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.message import DecodeError

from protocol.errors import ProtocolError
from protocol.wire.transport import Stream

MAX_MESSAGE_BYTES = 4096


class HopType(IntEnum):
    """The kinds of `HopMessage`, which a peer and the relay send to each other."""

    RESERVE = 0
    CONNECT = 1
    STATUS = 2


class StopType(IntEnum):
    """The kinds of `StopMessage`, with which the relay announces a connection to its target."""

    CONNECT = 0
    STATUS = 1


class RelayStatus(IntEnum):
    """The result of a request."""

    OK = 100
    RESERVATION_REFUSED = 200
    CONNECTION_FAILED = 203
    NO_RESERVATION = 204
    MALFORMED_MESSAGE = 400
    UNEXPECTED_MESSAGE = 401


_SCHEMA = {
    "Peer": [("bytes", "id", 1)],
    "Reservation": [("uint64", "expire", 1)],
    "HopMessage": [
        ("int32", "type", 1),
        ("Peer", "peer", 2),
        ("Reservation", "reservation", 3),
        ("int32", "status", 5),
    ],
    "StopMessage": [("int32", "type", 1), ("Peer", "peer", 2), ("int32", "status", 4)],
}
"""The fields of each message, as (type, name, number)."""


def _message_classes() -> dict[str, Any]:
    file = FileDescriptorProto(name="circuit.proto", syntax="proto2")  # proto2 also sends fields that are 0
    for message_name, fields in _SCHEMA.items():
        message = file.message_type.add(name=message_name)
        for kind, name, number in fields:
            field = message.field.add(name=name, number=number, label=FieldDescriptorProto.LABEL_OPTIONAL)
            if kind in _SCHEMA:
                field.type = FieldDescriptorProto.TYPE_MESSAGE
                field.type_name = f".{kind}"
            else:
                field.type = FieldDescriptorProto.Type.Value(f"TYPE_{kind.upper()}")
    return message_factory.GetMessages([file], pool=descriptor_pool.DescriptorPool())


_CLASSES = _message_classes()
HopMessage = _CLASSES["HopMessage"]
StopMessage = _CLASSES["StopMessage"]


async def read_relay_message(stream: Stream, message_class: Any) -> Any:
    """Read a `HopMessage` or a `StopMessage`. Its length comes first, as a varint of one or two bytes.

    Raises:
        ProtocolError: the message is longer than MAX_MESSAGE_BYTES, is not valid protobuf, or has no type.
        StreamClosedError: the stream ended early.
    """
    (length,) = await stream.read_exactly(1)
    if length >= 128:
        (high,) = await stream.read_exactly(1)
        length = length - 128 + 128 * high
    if length > MAX_MESSAGE_BYTES:  # also true for every varint with more than two bytes
        raise ProtocolError(f"relay message longer than {MAX_MESSAGE_BYTES} bytes", peer=stream.peer)
    try:
        message = message_class.FromString(await stream.read_exactly(length))
    except DecodeError:
        raise ProtocolError("relay message is not valid protobuf", peer=stream.peer) from None
    if not message.HasField("type"):
        raise ProtocolError("relay message without a type", peer=stream.peer)
    return message


async def write_relay_message(stream: Stream, message: Any) -> None:
    """Write a `HopMessage` or a `StopMessage`, preceded by its length."""
    data = message.SerializeToString()
    assert len(data) < 128, "the length must fit into a varint of one byte"
    await stream.write(bytes([len(data)]) + data)
