# Implementation of `syscalls` for compiled modules, which call libc directly.

from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_GET_SIZE
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_CheckExact, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.exc cimport PyErr_CheckSignals, PyErr_SetFromErrno
from libc.errno cimport EAGAIN, EINTR, errno
from libc.string cimport strerror
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec

cdef extern from "sys/epoll.h" nogil:
    ctypedef union epoll_data_t:
        int fd
    struct epoll_event:
        unsigned int events
        epoll_data_t data
    int epoll_wait(int descriptor, epoll_event* events, int most, int wait_ms)

cdef extern from "math.h" nogil:
    double ceil(double number)

cdef extern from "sys/socket.h" nogil:
    ssize_t c_recv "recv" (int descriptor, void* space, size_t size, int flags)
    ssize_t c_send "send" (int descriptor, const void* data, size_t size, int flags)
    int MSG_DONTWAIT
    int MSG_NOSIGNAL


cdef enum:
    READ_BYTES = 65536


cdef inline double monotonic() noexcept:
    cdef timespec now
    clock_gettime(CLOCK_MONOTONIC, &now)
    return now.tv_sec + now.tv_nsec * 1e-9


cdef extern from *:
    """
    static struct epoll_event holdfast_found[256];
    """
    epoll_event holdfast_found[256]


cdef inline int wait(object epoll, int descriptor, double wait_s) except -1:
    cdef int wait_ms = -1 if wait_s < 0 else <int>ceil(min(wait_s, 1e6) * 1000)
    cdef int count
    if wait_ms == 0:
        count = epoll_wait(descriptor, holdfast_found, 256, 0)
    else:
        with nogil:
            count = epoll_wait(descriptor, holdfast_found, 256, wait_ms)
    if count < 0:
        if errno == EINTR:
            PyErr_CheckSignals()
            return 0
        PyErr_SetFromErrno(OSError)
    return count


cdef inline (int, int) get_ready_event(int index) noexcept:
    return holdfast_found[index].data.fd, holdfast_found[index].events


cdef inline object receive(int descriptor):
    cdef char space[READ_BYTES]
    cdef ssize_t count = c_recv(descriptor, space, sizeof(space), MSG_DONTWAIT)
    if count >= 0:
        return PyBytes_FromStringAndSize(space, count)
    if errno == EAGAIN or errno == EINTR:
        return None
    return error_of(errno)


cdef inline bytes copy_prefix(bytearray buffer, Py_ssize_t count):
    return PyBytes_FromStringAndSize(PyByteArray_AS_STRING(buffer), count)


cdef inline object error_of(int number):
    return OSError(number, strerror(number).decode())


cdef inline Py_ssize_t send(int descriptor, object data) noexcept:
    cdef const char* begin
    cdef Py_ssize_t size
    if PyBytes_CheckExact(data):
        begin, size = PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data)
    else:
        begin, size = PyByteArray_AS_STRING(data), PyByteArray_GET_SIZE(data)
    cdef ssize_t count = c_send(descriptor, begin, size, MSG_DONTWAIT | MSG_NOSIGNAL)
    if count >= 0:
        return count
    if errno == EAGAIN or errno == EINTR:
        return 0
    return -errno
