"""Simulate macOS in Python on Linux. Put this folder on PYTHONPATH, which child processes inherit.

The simulation removes what macOS lacks, so it finds code that depends on Linux. It cannot add what macOS has, such as
kqueue, F_FULLFSYNC and FSEvents. The kernel and all compiled code (SQLite, libpq, uvloop, watchfiles) remain those of
Linux, so a pass does not prove that something works on a Mac.
"""

import sys


def _simulate() -> None:
    import _signal
    import _socket
    import errno
    import fcntl
    import os
    import posix
    import resource
    import select
    import signal
    import sysconfig
    import time
    import types

    sysconfig.get_config_vars()  # load now, because the file is named after the real platform
    import ctypes  # on macOS it would read the version of the kernel

    def remove(modules: tuple[types.ModuleType, ...], names: str) -> None:
        """Delete attributes from modules. A name that ends in * is a prefix."""
        for module in modules:
            for name in list(vars(module)):
                if any(name == n or (n.endswith("*") and name.startswith(n[:-1])) for n in names.split()):
                    delattr(module, name)
                    if name in getattr(module, "__all__", ()):
                        module.__all__.remove(name)

    keep_idle = _socket.TCP_KEEPIDLE
    remove(
        (os, posix),
        """eventfd* EFD_* memfd_create MFD_* pidfd_open P_PIDFD PIDFD_* timerfd_* TFD_* sched_getaffinity
        sched_setaffinity
        sched_getparam sched_setparam sched_getscheduler sched_setscheduler sched_rr_get_interval SCHED_IDLE
        pipe2 fdatasync posix_fadvise posix_fallocate POSIX_FADV_* getrandom GRND_* copy_file_range splice SPLICE_*
        getxattr setxattr listxattr removexattr XATTR_* getresuid getresgid setresuid setresgid unshare setns CLONE_*
        O_DIRECT O_NOATIME O_PATH O_TMPFILE O_LARGEFILE O_RSYNC RWF_* RTLD_DEEPBIND""",
    )
    os.process_cpu_count = os.cpu_count  # as on every platform without sched_getaffinity
    remove((select,), "epoll EPOLL* POLLRDHUP POLLMSG")
    remove((time,), "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid")
    remove(
        (signal, _signal),
        "pidfd_send_signal sigwaitinfo sigtimedwait SIGRTMIN SIGRTMAX SIGPWR SIGSTKFLT SIGPOLL SIGCLD",
    )
    remove(
        (fcntl,),
        "F_ADD_SEALS F_GET_SEALS F_SEAL_* F_GETPIPE_SZ F_SETPIPE_SZ F_GETLEASE F_SETLEASE F_NOTIFY DN_* "
        "F_GETSIG F_SETSIG",
    )
    remove(
        (resource,), "prlimit RUSAGE_THREAD RLIMIT_MSGQUEUE RLIMIT_NICE RLIMIT_RTPRIO RLIMIT_RTTIME RLIMIT_SIGPENDING"
    )
    remove(
        (_socket,),
        """TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK TCP_DEFER_ACCEPT TCP_INFO TCP_LINGER2 TCP_SYNCNT
        TCP_WINDOW_CLAMP TCP_CONGESTION SO_PEERCRED SO_PASSCRED SO_PEERSEC SO_PASSSEC SO_DOMAIN SO_PROTOCOL SO_MARK
        SO_PRIORITY SCM_CREDENTIALS SOCK_CLOEXEC SOCK_NONBLOCK MSG_MORE AF_NETLINK AF_PACKET AF_VSOCK""",
    )
    _socket.TCP_KEEPALIVE = keep_idle  # the option's name on macOS

    # ── no /proc, no /dev/shm, no inotify, no abstract sockets ──

    def hide(path: object) -> None:
        if isinstance(path, (str, bytes, os.PathLike)):
            name = os.fsdecode(path)
            if f"{name}/".startswith(("/proc/", "/sys/", "/dev/shm/")):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)

    def audit(event: str, args: tuple) -> None:
        if event in ("open", "os.listdir", "os.scandir"):
            hide(args[0])
        elif event in ("socket.bind", "socket.connect") and args[0].family == _socket.AF_UNIX:
            address = os.fsencode(args[1])
            if address.startswith(b"\0"):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
            if len(address) >= 104:
                raise OSError("AF_UNIX path too long")
        elif event == "ctypes.dlsym" and str(args[1]).startswith(("inotify_", "prctl", "eventfd", "epoll_")):
            raise AttributeError(f"dlsym(RTLD_DEFAULT, {args[1]}): symbol not found")

    sys.addaudithook(audit)

    class HidingWrapper:  # a function would become a method when it is stored in a class
        def __init__(self, real) -> None:
            self.real, self.__name__ = real, real.__name__
            for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
                if real in supported:
                    supported.add(self)

        def __call__(self, path, *args, **kwargs):
            hide(path)
            return self.real(path, *args, **kwargs)

    for name in ("stat", "lstat", "readlink"):
        setattr(os, name, HidingWrapper(getattr(os, name)))
    for name in ("exists", "isdir", "isfile"):
        assert getattr(os.path, name).__module__ == "genericpath"  # these go through os.stat

    # ── functions that behave differently ──

    def mknod(path, *args, **kwargs):  # for the superuser only
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    os.mknod = mknod

    import socket

    real_pair = socket.socketpair

    def socketpair(*args, **kwargs):  # 8 KiB, which Linux doubles
        pair = real_pair(*args, **kwargs)
        for end in pair:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        return pair

    def shutdown(self, how):  # fails on a listening socket
        if self.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            raise OSError(errno.ENOTCONN, "Socket is not connected")
        _socket.socket.shutdown(self, how)

    socket.socketpair, socket.socket.shutdown = socketpair, shutdown

    real_clock = time.clock_gettime

    def clock_gettime(clock):  # as after a day of sleep, which time.monotonic does not count
        return real_clock(clock) + (86400 if clock == time.CLOCK_MONOTONIC else 0)

    time.clock_gettime = clock_gettime

    real_usage = resource.getrusage

    def getrusage(who):  # bytes, not KiB
        usage = list(real_usage(who))
        usage[2] *= 1024
        return resource.struct_rusage(usage)

    resource.getrusage = getrusage
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))

    proxies = types.ModuleType("_scproxy")  # urllib imports it
    proxies._get_proxies = dict
    proxies._get_proxy_settings = lambda: {"exclude_simple": False, "exceptions": ()}
    sys.modules["_scproxy"] = proxies
    ctypes.util = sys.modules["ctypes.util"] = types.ModuleType("ctypes.util")  # the real one loads macOS's C library
    ctypes.util.find_library = lambda name: None
    sys._framework = ""
    sys.platform = "darwin"  # multiprocessing now starts its processes by spawn
    # platform.system() still reports Linux, or truststore would load the Security framework.


if sys.platform == "linux":
    _simulate()
