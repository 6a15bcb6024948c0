"""The differences between Linux, macOS and Windows. No module outside this package tests ``sys.platform``.

Guards are written as ``sys.platform == …`` so that ``mypy --platform`` checks each branch. Modules that only workers
need are imported where they are used, to keep startup fast. docs/reference/platforms.md lists the differences that
users see.
"""

from taskmq._utils.system.children import (
    KILLED,
    DetachedWorker,
    OrphanGuard,
    PoolChild,
    accept_stop_requests,
    describe_exit,
)
from taskmq._utils.system.clocks import monotonic
from taskmq._utils.system.features import (
    FORK,
    HEALTH_PROBES,
    LINUX,
    PRELOAD,
    TIMER_SIGNALS,
    UNIX_SOCKETS,
    WINDOWS,
    MissingFeature,
)
from taskmq._utils.system.files import (
    OPEN_FILES_CAN_BE_DELETED,
    PRIVATE_FILE_FLAGS,
    FileWatcher,
    block_write_locks,
    create_without_opening,
    lock_file,
    privacy_problem,
    unlock_file,
    use_utf8_output,
)
from taskmq._utils.system.own_process import anonymous_file, kill_own_group, resident_memory
from taskmq._utils.system.signals import (
    INTERRUPT_SIGNAL,
    QUIT_SIGNALS,
    SHUTDOWN_SIGNALS,
    add_signal_handler,
    block_signals,
    dump_stacks_on_signal,
    register_at_fork,
    remove_signal_handler,
)
from taskmq._utils.system.sockets import (
    READ,
    WRITE,
    Poller,
    Waker,
    peer_is_owner_or_root,
    poller,
    prepare_listener,
    tcp_options,
    unix_socket,
    wait_interruptibly,
)
