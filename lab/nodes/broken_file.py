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

_REQUEST_HEADER = struct.Struct("<IIQQIIII")  # length, opcode, unique, node, uid, gid, pid, padding
_REPLY_HEADER = struct.Struct("<IiQ")  # length, negative error number, unique
_READ_ARGUMENTS = struct.Struct("<QQI")  # handle, offset, size
# The opcodes of the kernel's requests.
_GETATTR = 3
_OPEN = 14
_READ = 15
_RELEASE = 18
_FLUSH = 25
_INIT = 26
_NO_REPLY = (2, 42)  # FORGET, BATCH_FORGET
_PROTOCOL_MINOR = 31
_MAX_WRITE = 1 << 17


class BrokenFile:
    """Handles the kernel's requests. It opens the original file before the mount hides it."""

    def __init__(self, path: str, good_bytes: int, *, readable: bool) -> None:
        self._file = os.open(path, os.O_RDONLY)
        self._good_bytes = good_bytes
        self._readable = readable
        self._device = os.open("/dev/fuse", os.O_RDWR)
        options = f"fd={self._device},rootmode=100444,user_id=0,group_id=0,allow_other"
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.mount(b"broken", path.encode(), b"fuse", 0, options.encode()) != 0:
            code = ctypes.get_errno()
            raise OSError(code, f"mount over {path}: {os.strerror(code)}")

    def serve(self) -> None:
        """Handle requests until the file system is unmounted."""
        while True:
            try:
                message = os.read(self._device, 2 * _MAX_WRITE)
            except OSError as error:
                if error.errno == errno.ENODEV:
                    return
                raise
            _, opcode, unique, *_ = _REQUEST_HEADER.unpack_from(message)
            if opcode in _NO_REPLY:
                continue
            status, answer = self._answer(opcode, message[_REQUEST_HEADER.size :])
            os.write(self._device, _REPLY_HEADER.pack(_REPLY_HEADER.size + len(answer), -status, unique) + answer)

    def _answer(self, opcode: int, body: bytes) -> tuple[int, bytes]:
        """Return the error number, or 0 and the body of the reply."""
        if opcode == _INIT:
            return 0, struct.pack(
                "<IIIIHHIIHH8I", 7, _PROTOCOL_MINOR, 0, 0, 0, 0, _MAX_WRITE, 0, 0, 0, *[0] * 8
            )  # fuse_init_out
        if opcode == _GETATTR:
            return 0, struct.pack("<QII", 0, 0, 0) + self._attributes()  # fuse_attr_out
        if opcode == _OPEN:
            return 0, bytes(16)  # fuse_open_out, without a handle or flags
        if opcode in (_RELEASE, _FLUSH):
            return 0, b""
        if opcode == _READ:
            _, offset, size = _READ_ARGUMENTS.unpack_from(body)
            content = os.pread(self._file, size, offset)
            if offset + size <= self._good_bytes:
                return 0, content
            return (0, bytes(len(content))) if self._readable else (errno.EIO, b"")
        return errno.ENOSYS, b""

    def _attributes(self) -> bytes:
        """Return the original file's `fuse_attr`."""
        status = os.fstat(self._file)
        times = [int(status.st_atime), int(status.st_mtime), int(status.st_ctime), 0, 0, 0]
        rest = [status.st_mode, 1, 0, 0, 0, 4096, 0]  # mode, nlink, uid, gid, rdev, blksize, flags
        return struct.pack("<6Q10I", 1, status.st_size, status.st_blocks, *times, *rest)


def main() -> None:
    """Run until killed."""
    path, good_bytes, how = sys.argv[1:]
    broken = BrokenFile(path, int(good_bytes), readable=how == "wrong")
    print("ready", flush=True)
    broken.serve()


if __name__ == "__main__":
    main()
