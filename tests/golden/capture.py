"""Records the messages of real `serf agent`s. README.md explains how to run it; its output is committed.

Rykte's nodes find each other with the gossip protocol of HashiCorp's Serf, which we have written again in Python. The
tests check our decoder and encoder against the bytes that the original sends, and this program collects those bytes.

It starts three agents on 127.0.9.1 to .3, and a *recorder* on 127.0.9.9. The recorder poses as a fourth member: it
responds to pings, and to *push/pulls*, in which two members exchange their tables of members over TCP. Then the agents
are made to send each kind of message, and the recorder writes the first of each kind to a file, in hex. If the command
line has a key after the folder, all four encrypt with that key.
"""

import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

from gossip.wire.codec import MessageType, decode, encode, unpack
from gossip.wire.keyring import ClusterKey, Keyring
from gossip.wire.messages import Ack, Message, NodeEntry, Ping, PushPull, WireState
from gossip.wire.security import Security
from gossip.wire.serf import encode_tags
from gossip.wire.stream import StreamDecoder
from lab.fakes.streams import encode_stream
from lab.waiting import wait_until

RECORDER_HOST = "127.0.9.9"
GOSSIP_PORT = 7946
#: Here an agent takes the commands of the program `serf`.
RPC_PORT = 7373
#: The recorder's name as a member. The recorded files contain it, so it must stay.
RECORDER_NAME = "ear"
#: A type byte and the checksum.
CRC_HEADER_BYTES = 5

# Serf's own messages travel inside a gossip message of the type "user". A file's name has `userN` for Serf's type N.
LEAVE_INTENT = "user0"  # a member announces that it is going to leave
USER_EVENT = "user3"  # a broadcast
QUERY = "user4"  # a broadcast that asks for replies


class Recorder:
    """Listens as a member from its creation on, and saves the first message of each kind in `folder`."""

    def __init__(self, folder: Path, key: str) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._security = Security(Keyring([ClusterKey.parse(key)]) if key else None)
        self.answers_datagrams = True
        self._udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._udp.bind((RECORDER_HOST, GOSSIP_PORT))
        self._tcp = socket.create_server((RECORDER_HOST, GOSSIP_PORT))
        for loop in (self._record_datagrams, self._record_streams):
            threading.Thread(target=loop, daemon=True).start()

    def wait_for(self, kind: str) -> None:
        """Wait until the name of a recorded file contains this text."""
        wait_until(
            f"a recorded message of the kind {kind}",
            lambda: sorted(path.stem for path in self._folder.glob("*.hex")),
            satisfies=lambda names: any(kind in name for name in names),
        )

    def join(self, host: str) -> None:
        with socket.create_connection((host, GOSSIP_PORT), timeout=5) as stream:
            stream.sendall(self._encode_for_stream(self._own_member_table(join=True)))
            _reply, data = self._read_message(stream)
            self._save("stream-push-pull-reply", data)

    def _encode_for_stream(self, message: Message) -> bytes:
        return self._security.wrap_stream(encode_stream(message))

    def _own_member_table(self, *, join: bool) -> PushPull:
        tags = encode_tags({"role": RECORDER_NAME})
        row = NodeEntry(
            RECORDER_NAME, socket.inet_aton(RECORDER_HOST), GOSSIP_PORT, tags, incarnation=1, state=WireState.ALIVE
        )
        return PushPull(join, (row,))

    def _record_datagrams(self) -> None:
        while True:
            data, sender = self._udp.recvfrom(65536)
            plain = self._security.unwrap(data)
            self._save(f"datagram-{describe_datagram(plain)}", data)

            # Without acks, the agents would declare the recorder dead. A ping may leave its receiver's name empty.
            for message in map(decode, unpack(plain)):
                if isinstance(message, Ping) and message.node in ("", RECORDER_NAME) and self.answers_datagrams:
                    self._udp.sendto(self._security.wrap(encode(Ack(message.seq_no))), sender)

    def _record_streams(self) -> None:
        while True:
            stream, _ = self._tcp.accept()
            with stream:
                message, data = self._read_message(stream)
                self._save(f"stream-{type(message).__name__.lower()}", data)
                if isinstance(message, PushPull):
                    stream.sendall(self._encode_for_stream(self._own_member_table(join=message.join)))
                elif isinstance(message, Ping):
                    stream.sendall(self._encode_for_stream(Ack(message.seq_no)))

    def _read_message(self, stream: socket.socket) -> tuple[object, bytes]:
        """Return the next message, or None if the stream ends before, and the bytes that were received."""
        decoder = StreamDecoder(security=self._security)
        data = b""
        while piece := stream.recv(65536):
            data += piece
            message = decoder.feed(piece)
            if message is not None:
                return message, data
        return None, data

    def _save(self, name: str, data: bytes) -> None:
        path = self._folder / f"{name}.hex"
        if not path.exists():
            text = data.hex()
            path.write_text("\n".join(text[at : at + 120] for at in range(0, len(text), 120)) + "\n")


def describe_datagram(data: bytes) -> str:
    """Return the types of the nested messages in a datagram, outermost first: `crc-compound-ping-alive`."""
    words = []
    if data[0] == MessageType.CRC:
        words.append("crc")
        data = data[CRC_HEADER_BYTES:]
    if data[0] in (MessageType.COMPOUND, MessageType.COMPRESSED):
        words.append(MessageType(data[0]).name.lower())
    for message in unpack(data):
        kind = MessageType(message[0]).name.lower().replace("_", "-")
        if kind == "user":
            kind += str(message[1])  # the type of the Serf message inside
        words.append(kind)
    return "-".join(words)


def agent_host(number: int) -> str:
    return f"127.0.9.{number}"


def tell_agent(number: int, command: str, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    """Run a command of `serf` for this agent. A failure raises nothing here, but the wait for its message runs out."""
    return subprocess.run(
        ["serf", command, f"-rpc-addr={agent_host(number)}:{RPC_PORT}", *arguments], capture_output=True
    )


def start_agent(number: int, key: str) -> subprocess.Popen[bytes]:
    host = agent_host(number)
    options = [f"-node=stock{number}", f"-bind={host}:{GOSSIP_PORT}", f"-rpc-addr={host}:{RPC_PORT}", "-tag=role=web"]
    if key:
        options.append(f"-encrypt={key}")

    agent = subprocess.Popen(["serf", "agent", *options], stdout=subprocess.DEVNULL)
    wait_until(
        f"agent {number} answers",
        lambda: tell_agent(number, "members"),
        satisfies=lambda result: result.returncode == 0,
    )
    return agent


def main(folder: Path, key: str = "") -> None:
    recorder = Recorder(folder, key)
    agents = {number: start_agent(number, key) for number in (1, 2, 3)}
    try:
        # Joins give `stream-push-pull-reply`, `stream-pushpull`, and datagrams that announce the new members.
        recorder.join(agent_host(1))
        tell_agent(1, "join", RECORDER_HOST, agent_host(2), agent_host(3))
        recorder.wait_for("alive")

        # Broadcasts: a small one, a compressed one, and a query.
        tell_agent(1, "event", "deploy", "version 7")
        recorder.wait_for(USER_EVENT)
        tell_agent(1, "event", "zeros", "0" * 400)  # repeated text, so the agent sends it compressed
        recorder.wait_for("compressed")
        tell_agent(1, "query", "-timeout=500ms", "uptime", "-")
        recorder.wait_for(QUERY)

        # A change of the keys is another query, and one of the tags another "alive". They may share a datagram with
        # other messages, and so have no file name to wait for.
        if key:
            tell_agent(1, "keys", f"-install={key}")
        tell_agent(1, "tags", "-set", "zone=north")

        tell_agent(3, "leave")
        recorder.wait_for(LEAVE_INTENT)

        # Agent 2 freezes. Agent 1 asks the recorder to ping it, then suspects it, and finally declares it dead.
        agents[2].send_signal(signal.SIGSTOP)
        recorder.wait_for("indirect-ping")
        recorder.wait_for("suspect")
        recorder.wait_for("dead")
        agents[2].send_signal(signal.SIGCONT)

        # An agent only pings over TCP if its datagram gets no ack.
        recorder.answers_datagrams = False
        recorder.wait_for("stream-ping")
    finally:
        for agent in agents.values():
            agent.kill()
            agent.wait()


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
