"""The committed protobuf code matches proto/containerd.proto. If it does not, run `make proto`.

That file describes the part of containerd's gRPC API that Rykte calls. The test compares *descriptors*, protobuf's own
description of the messages, since the generated text differs between versions of the compiler.
"""

import os
import subprocess
import sys
from importlib.resources import files
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from grpc_tools import protoc

from app.content.containerd import containerd_pb2

_ROOT = Path(__file__).parents[2]


def compile_proto_file(output: Path) -> FileDescriptorProto:
    includes = [f"-I{_ROOT / 'proto'}", f"-I{files('grpc_tools') / '_proto'}"]
    exit_code = protoc.main(["protoc", *includes, f"--descriptor_set_out={output}", "containerd.proto"])
    assert exit_code == 0
    (descriptor,) = FileDescriptorSet.FromString(output.read_bytes()).file
    return descriptor


def clear_json_names(descriptor: FileDescriptorProto) -> None:
    """Remove the fields' JSON names, which protoc adds to a descriptor, but not to a generated module."""
    for outer_message in descriptor.message_type:
        for message in (outer_message, *outer_message.nested_type):
            for field in message.field:
                field.ClearField("json_name")


def test_the_committed_module_has_the_messages_of_the_proto_file(tmp_path: Path) -> None:
    compiled = compile_proto_file(output=tmp_path / "descriptors")
    committed = FileDescriptorProto()
    containerd_pb2.DESCRIPTOR.CopyToProto(committed)

    clear_json_names(compiled)
    clear_json_names(committed)

    assert committed == compiled


def test_the_script_generates_the_module_and_a_stub_file_for_mypy(tmp_path: Path) -> None:
    environment = {**os.environ, "PYTHON": sys.executable}

    subprocess.run([_ROOT / "proto/generate.sh", tmp_path], check=True, env=environment, timeout=60)

    assert {file.name for file in tmp_path.iterdir()} == {"containerd_pb2.py", "containerd_pb2.pyi"}
