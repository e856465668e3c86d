"""An application that writes through the Service, and checks its acknowledged writes."""

import itertools
import random
import socket
import threading

from control_plane import start_thread, wait_until

PASSWORD = "open 'sesame' $HOME"
# Enough for each primary of a cluster to have some.
KEYS = [f"set:{number}" for number in range(24)]


class ErrorReply(OSError):
    pass


class Connection:
    def __init__(self, address, tls, host_name):
        stream = socket.create_connection(address, timeout=5)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.stream = tls.wrap_socket(stream, server_hostname=host_name) if tls else stream
        self.replies = self.stream.makefile("rb")
        self.call("AUTH", PASSWORD)

    def call(self, *words):
        request = f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
        self.stream.sendall(request.encode())
        return self.read_reply()

    def read_reply(self):
        line = self.replies.readline().decode()
        if not line.endswith("\r\n"):
            raise ConnectionError("the connection is closed")
        kind, text = line[0], line[1:-2]
        if kind == "-":
            raise ErrorReply(text)
        if kind == "*":
            return [self.read_reply() for _ in range(int(text))]
        if kind == "$":
            return None if text == "-1" else self.replies.read(int(text) + 2)[:-2].decode()
        return text


class Application:
    """Adds ever new numbers to sets. It follows redirects, and reconnects after an error."""

    def __init__(self, release):
        self.release, self.acknowledged, self.last_error = release, [], None
        self.connections, self.owners = {}, {}
        self.lock, self.stopping = threading.Lock(), threading.Event()
        start_thread(self.write)

    def write(self):
        for number, key in enumerate(itertools.cycle(KEYS)):
            try:
                with self.lock:
                    self.call("SADD", key, str(number))
                    self.acknowledged.append((key, str(number)))
                pause = 0.05
            except OSError as error:
                self.last_error, pause = error, 0.5
            if self.stopping.wait(pause):
                return

    def connect(self, owner):
        """Connects to the target of a redirect, or without one to the Service."""
        if not owner:
            return self.connect_to_service(6379)
        host, port = owner.split(":")
        address = host if host[0].isdigit() else self.release.kubelet.hosts.get(host)
        if not address:
            raise ConnectionError(f"{host} does not resolve")
        return Connection((address, int(port)), self.release.tls(), host)

    def connect_to_service(self, port):
        backends = self.release.kubelet.backends(self.release.name, port)
        if not backends:
            raise ConnectionError("no pod is ready")
        return Connection(random.choice(backends), self.release.tls(), self.release.name)

    def call(self, command, key, *arguments):
        owner = self.owners.get(key)
        try:
            if owner not in self.connections:
                self.connections[owner] = self.connect(owner)
            return self.connections[owner].call(command, key, *arguments)
        except OSError as error:
            # The clients of the other modes need not know redirects.
            if str(error).startswith("MOVED ") and not owner and self.release.mode == "cluster":
                self.owners[key] = str(error).split()[2]
                return self.call(command, key, *arguments)
            self.connections, self.owners = {}, {}
            raise

    def check(self):
        """Waits for a new write to each key, and reads all. Only an error repeats a read."""
        before = len(self.acknowledged)
        wait_until("writes succeed", lambda: len(dict(self.acknowledged[before:])) == len(KEYS))
        with self.lock:
            stored = wait_until(
                "reads succeed", lambda: {key: set(self.call("SMEMBERS", key)) for key in KEYS})
            lost = [(key, number) for key, number in self.acknowledged if number not in stored[key]]
        assert not lost, f"{len(lost)} acknowledged writes are lost, from {lost[0]} to {lost[-1]}"

    def forget_writes_after(self, count):
        with self.lock:
            del self.acknowledged[count:]
