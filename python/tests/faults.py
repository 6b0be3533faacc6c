"""A cluster whose nodes can be killed, frozen, cut off and replaced. It needs no privileges."""

import select
import shutil
import signal
import socket
import threading

from conftest import Cluster, free_addresses


def endpoint(address):
    host, port = address.split(":")
    return host, int(port)


class Relay(threading.Thread):
    """Carries the datagrams between the nodes. Clients reach the nodes directly."""

    def __init__(self, addresses):
        super().__init__(daemon=True)
        self.cut_off, self.is_running = None, True
        self.sockets = {endpoint(node): socket.socket(type=socket.SOCK_DGRAM) for node in addresses}
        for relay in self.sockets.values():
            relay.bind(("127.0.0.1", 0))
        self.addresses = ["{}:{}".format(*relay.getsockname()) for relay in self.sockets.values()]
        self.start()

    def run(self):
        nodes = {relay: node for node, relay in self.sockets.items()}
        while self.is_running:
            for relay in select.select(nodes, [], [], 0.1)[0]:
                datagram, sender = relay.recvfrom(65536)
                if sender in self.sockets and self.cut_off not in (sender, nodes[relay]):
                    self.sockets[sender].sendto(datagram, nodes[relay])
        for relay in nodes:
            relay.close()


class FaultyCluster(Cluster):
    def __init__(self, directory):
        addresses = free_addresses(3)
        self.relay = Relay(addresses)
        super().__init__(directory, addresses, self.relay.addresses)

    def form(self):
        """Starts a new cluster at the same addresses, with the same certificate authority."""
        self.kill_all()
        for data in self.directory.glob("node?"):
            shutil.rmtree(data)
        self.start()
        self.token = self.create_token()
        self.operator_token = self.create_token("--role=operator")

    def freeze(self, url):
        self.processes[url].send_signal(signal.SIGSTOP)

    def cut_off(self, url):
        """The node still answers its clients, but reaches no other node."""
        self.relay.cut_off = endpoint(url.removeprefix("http://"))

    def heal(self):
        self.relay.cut_off = None
        for process in self.processes.values():
            process.send_signal(signal.SIGCONT)
        self.start()

    def close(self):
        self.kill_all()
        self.relay.is_running = False
        self.relay.join()
