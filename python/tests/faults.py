"""A cluster whose nodes can be killed, frozen, cut off and replaced. It needs no privileges."""

import select
import shutil
import signal
import socket
import subprocess
import threading

from conftest import Cluster, free_addresses, node_address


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


class ClusterWithoutUdp(FaultyCluster):
    """It needs a network namespace of its own, in which it drops all UDP."""

    def __init__(self, directory):
        super().__init__(directory)
        self.members = [node_address(url) for url in self.urls]
        self.drop()

    def listening(self, id):
        return ["--tcp", f"--bind={self.members[id - 1]}"]

    def drop(self, *conditions):
        rules = "".join(f"{condition} drop;" for condition in ["meta l4proto udp", *conditions])
        table = f"table ip wall {{ chain in {{ type filter hook input priority 0; {rules} }}; }}"
        subprocess.run(["nft", f"add table ip wall; delete table ip wall; {table}"], check=True)

    def cut_off(self, url):
        own, nodes = endpoint(node_address(url))[0], "127.1.0.0/16"
        self.drop(f"ip saddr {own} ip daddr {nodes}", f"ip saddr {nodes} ip daddr {own}")

    def heal(self):
        self.drop()
        super().heal()
