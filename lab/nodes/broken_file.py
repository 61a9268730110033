"""Simulates a disk error in one file: after a given offset, its bytes are wrong or can't be read (EIO).

  python broken_file.py FILE GOOD_BYTES wrong|unreadable

The size and times of the file don't change, as after a power failure that prevented a write.

It mounts a file system in user space over the file, and prints `ready` when this is done. The error ends when the mount
namespace is deleted. The messages follow the kernel's <linux/fuse.h>, protocol 7.31.
"""

import ctypes
import errno
import os
import struct
import sys

_REQUEST_HEADER = struct.Struct("<IIQQIIII")  # length, opcode, request id, node, uid, gid, pid, padding
_REPLY_HEADER = struct.Struct("<IiQ")  # length, negative error number, request id
_READ_ARGUMENTS = struct.Struct("<QQI")  # handle, offset, size
# The opcodes of the kernel's requests.
_GETATTR = 3
_OPEN = 14
_READ = 15
_RELEASE = 18
_FLUSH = 25
_INIT = 26
_OPCODES_WITHOUT_REPLY = (2, 42)  # FORGET, BATCH_FORGET
_PROTOCOL_MAJOR = 7
_PROTOCOL_MINOR = 31
_MAX_WRITE_BYTES = 1 << 17
#: A `fuse_init_out` that asks for no optional feature. Each `x` is a zero byte.
_INIT_REPLY = struct.pack("<II12xI40x", _PROTOCOL_MAJOR, _PROTOCOL_MINOR, _MAX_WRITE_BYTES)


class BrokenFile:
    """Handles the kernel's requests. It opens the original file before the mount hides it."""

    def __init__(self, path: str, good_bytes: int, *, readable: bool) -> None:
        self._original_file = os.open(path, os.O_RDONLY)
        self._good_bytes = good_bytes
        self._readable = readable
        self._fuse_device = os.open("/dev/fuse", os.O_RDWR)
        options = f"fd={self._fuse_device},rootmode=100444,user_id=0,group_id=0,allow_other"
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.mount(b"broken", path.encode(), b"fuse", 0, options.encode()) != 0:
            code = ctypes.get_errno()
            raise OSError(code, f"mount over {path}: {os.strerror(code)}")

    def serve(self) -> None:
        """Handle requests until the file system is unmounted."""
        while True:
            try:
                message = os.read(self._fuse_device, 2 * _MAX_WRITE_BYTES)
            except OSError as error:
                if error.errno == errno.ENODEV:
                    return
                raise
            _, opcode, request_id, *_ = _REQUEST_HEADER.unpack_from(message)
            if opcode in _OPCODES_WITHOUT_REPLY:
                continue
            error_number, reply_body = self._reply_to(opcode, message[_REQUEST_HEADER.size :])
            os.write(
                self._fuse_device,
                _REPLY_HEADER.pack(_REPLY_HEADER.size + len(reply_body), -error_number, request_id) + reply_body,
            )

    def _reply_to(self, opcode: int, body: bytes) -> tuple[int, bytes]:
        """Return the error number, or 0 and the body of the reply."""
        if opcode == _INIT:
            return 0, _INIT_REPLY
        if opcode == _GETATTR:
            return 0, struct.pack("<QII", 0, 0, 0) + self._attributes()  # fuse_attr_out
        if opcode == _OPEN:
            return 0, bytes(16)  # fuse_open_out, without a handle or flags
        if opcode in (_RELEASE, _FLUSH):
            return 0, b""
        if opcode == _READ:
            _, offset, size = _READ_ARGUMENTS.unpack_from(body)
            content = os.pread(self._original_file, size, offset)
            if offset + size <= self._good_bytes:
                return 0, content
            if self._readable:
                return 0, bytes(len(content))  # zeros in place of the content
            return errno.EIO, b""
        return errno.ENOSYS, b""

    def _attributes(self) -> bytes:
        """Return the original file's `fuse_attr`."""
        status = os.fstat(self._original_file)
        times = [int(status.st_atime), int(status.st_mtime), int(status.st_ctime), 0, 0, 0]
        other_fields = [status.st_mode, 1, 0, 0, 0, 4096, 0]  # mode, nlink, uid, gid, rdev, blksize, flags
        return struct.pack("<6Q10I", 1, status.st_size, status.st_blocks, *times, *other_fields)


def main() -> None:
    """Run until killed."""
    path, good_bytes, how = sys.argv[1:]
    broken = BrokenFile(path, int(good_bytes), readable=how == "wrong")
    print("ready", flush=True)
    broken.serve()


if __name__ == "__main__":
    main()
