"""The NAT-PMP service (RFC 6886) of a simulated home router. It runs in the router's namespace.

The arguments are the router's inner and outer address.
"""

import socket
import struct
import subprocess
import sys

_PORT = 5351
_ADDRESS_REQUEST = 0
_REPLY = 128


def main(inner: str, outer: str) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((inner, _PORT))
        print("ready", flush=True)  # noqa: T201
        while True:
            request, client = server.recvfrom(64)
            body = socket.inet_aton(outer)
            if request[1] != _ADDRESS_REQUEST:
                body = request[4:12]
                inner_port, outer_port = struct.unpack("!HH", body[:4])
                rule = (
                    f'add rule ip home forwarded iifname "up" tcp dport {outer_port} dnat to {client[0]}:{inner_port}'
                )
                subprocess.run(["nft", rule], check=True)
            server.sendto(struct.pack("!BBHI", 0, _REPLY + request[1], 0, 1) + body, client)


if __name__ == "__main__":
    main(*sys.argv[1:])
