"""The protobuf messages of the standard libp2p protocols that this package speaks itself, and of our DHT's records.

They are built from `_SCHEMA`, so that no protoc and no generated code are needed. Only the fields that we use are listed;
protobuf skips the others. Enums are declared as int32, which has the same encoding. The specifications are at
https://github.com/libp2p/specs: circuit relay v2, Kademlia and identify.
"""

from typing import Any

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.message import DecodeError

from protocol.errors import ProtocolError
from protocol.wire.transport import Stream

_SCHEMA = {
    "Peer": [("bytes", "id", 1), ("repeated bytes", "addresses", 2)],
    "Reservation": [("uint64", "expire", 1)],
    "HopMessage": [
        ("int32", "type", 1),
        ("Peer", "peer", 2),
        ("Reservation", "reservation", 3),
        ("int32", "status", 5),
    ],
    "StopMessage": [("int32", "type", 1), ("Peer", "peer", 2), ("int32", "status", 4)],
    "KademliaMessage": [("int32", "type", 1), ("bytes", "key", 2), ("repeated Peer", "closer_peers", 8)],
    "IdentifyMessage": [("repeated bytes", "protocols", 3), ("bytes", "observed_address", 4)],
    "Entry": [("bytes", "subkey", 1), ("bytes", "value", 2), ("double", "expires_at_s", 3)],
    "RecordsRequest": [("bytes", "key", 1), ("Entry", "entry", 2), ("bytes", "known", 3)],
    "RecordsReply": [("bool", "is_accepted", 1), ("repeated Entry", "entries", 2), ("double", "pause_s", 3)],
}
"""The fields of each message, as (type, name, number)."""
_MAX_LENGTH_BYTES = 3


def _message_classes() -> dict[str, Any]:
    """The messages have their own descriptor pool, because the global one does not allow two libp2p implementations in one
    process."""
    file = FileDescriptorProto(name="libp2p.proto", syntax="proto2")  # proto2 also sends fields that are 0
    for message_name, fields in _SCHEMA.items():
        message = file.message_type.add(name=message_name)
        for declaration, name, number in fields:
            label, _, kind = declaration.rpartition(" ")
            field = message.field.add(name=name, number=number, label=f"LABEL_{(label or 'optional').upper()}")
            if kind in _SCHEMA:
                field.type = FieldDescriptorProto.TYPE_MESSAGE
                field.type_name = f".{kind}"
            else:
                field.type = FieldDescriptorProto.Type.Value(f"TYPE_{kind.upper()}")
    return message_factory.GetMessages([file], pool=descriptor_pool.DescriptorPool())


_CLASSES = _message_classes()
HopMessage = _CLASSES["HopMessage"]
StopMessage = _CLASSES["StopMessage"]
KademliaMessage = _CLASSES["KademliaMessage"]
IdentifyMessage = _CLASSES["IdentifyMessage"]
RecordsRequest = _CLASSES["RecordsRequest"]
RecordsReply = _CLASSES["RecordsReply"]


async def read_protobuf(stream: Stream, message_class: Any, *, max_bytes: int) -> Any:
    """Read a message. Its length comes first, as a varint.

    Raises:
        ProtocolError: the message is longer than `max_bytes`, or is not valid protobuf.
        StreamClosedError: the stream ended early.
    """
    length = 0
    for place in range(_MAX_LENGTH_BYTES):
        (byte,) = await stream.read_exactly(1)
        length |= (byte & 127) << (7 * place)
        if byte < 128 or length > max_bytes:
            break
    if byte >= 128 or length > max_bytes:
        raise ProtocolError(f"message longer than {max_bytes} bytes", peer=stream.peer)
    try:
        return message_class.FromString(await stream.read_exactly(length))
    except DecodeError:
        raise ProtocolError("message is not valid protobuf", peer=stream.peer) from None


async def write_protobuf(stream: Stream, message: Any) -> None:
    """Write a message, preceded by its length."""
    data = message.SerializeToString()
    assert len(data) < 128, "the length must fit into a varint of one byte"
    await stream.write(bytes([len(data)]) + data)
