from django.core.wsgi import get_wsgi_application
from wsproto import ConnectionType, WSConnection, events

from shop import probes
from shop.release import DEFECT, RELEASE

if DEFECT == "missing-import":
    import a_forgotten_package  # noqa: F401 (this import has to fail)

probes.step("candidate")
probes.record("web")
site = get_wsgi_application()


def application(environ, start_response):
    """Django has no WebSockets, so this echoes their messages on the socket of gunicorn."""
    if environ["PATH_INFO"] != "/echo":
        return site(environ, start_response)
    peer, protocol = environ["gunicorn.socket"], WSConnection(ConnectionType.SERVER)
    headers = [(k[5:].replace("_", "-"), v) for k, v in environ.items() if k.startswith("HTTP_")]
    protocol.initiate_upgrade_connection(headers, "/echo")
    peer.sendall(protocol.send(events.AcceptConnection()))
    while data := peer.recv(4096):
        protocol.receive_data(data)
        for event in protocol.events():
            if isinstance(event, events.TextMessage):
                peer.sendall(protocol.send(events.TextMessage(f"{RELEASE} {event.data}")))
    raise StopIteration  # gunicorn closes the connection without a response
