from tests.app.names.resolving_node import make_node as make_node
