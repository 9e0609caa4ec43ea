# Cython declarations for the module of the same name (see tools/compile.py).

cimport cython

from holdfast.proxy.net cimport syscalls


cdef int _IN
cdef int _OUT
cdef int _BROKEN
cdef unsigned int _EDGE
cdef bytearray _tls_buffer


cdef class Socket


cdef class DataHandler:
    cdef on_data(self, Socket sock, bytes data)


@cython.final
cdef class Reactor:
    cdef object _loop
    cdef object _epoll
    cdef int _epoll_descriptor
    cdef public bint must_return
    cdef dict _handlers
    cdef list _sockets

    @cython.locals(until_s=double)
    cpdef run_for(self, double timeout_s)

    @cython.locals(sockets=list)
    cdef watch_socket(self, int descriptor, unsigned int mask, Socket sock)

    @cython.locals(sockets=list, sock=Socket, count=int, served=int, index=int, descriptor=int, mask=int)
    cpdef Py_ssize_t dispatch_ready(self, double timeout_s) except -1

    @cython.locals(descriptor=int, sock=Socket)
    cdef _rearm_unserved(self, int index, int count)


@cython.final
cdef class Socket:
    cdef public object data_callback
    cdef public DataHandler data_handler
    cdef public object raw_socket
    cdef public Py_ssize_t high_water_bytes
    cdef public bint is_closing
    cdef public bint is_paused
    cdef Reactor _reactor
    cdef int _descriptor
    cdef object _protocol
    cdef object _tls
    cdef bytearray _unsent
    cdef object _queued
    cdef bytes _unread
    cdef int _mask
    cdef int _input_mask
    cdef unsigned int _edge_flags
    cdef bint _is_write_buffer_full
    cdef object _write_error

    @cython.locals(sent=Py_ssize_t)
    cpdef write(self, bytes data)

    @cython.locals(mask=int)
    cpdef update_interest(self)

    cdef _await_space(self)

    cdef _set_event_mask(self, int mask)

    cdef rearm(self)

    cpdef on_ready(self, int mask)

    @cython.locals(sent=Py_ssize_t)
    cdef _flush(self)

    cdef object _decrypt(self)

    @cython.locals(sent=Py_ssize_t)
    cdef Py_ssize_t _encrypt(self, object data) except -2

    cdef _fail(self, Py_ssize_t sent)

    cdef _finish_close(self, object error)
