# Types for compiling sharing.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython

from holdfast.wire cimport heads
from holdfast.wire.flight cimport Flight
from holdfast.wire.held cimport Held


cdef _note_use(Held held, bytes shared)


@cython.final
cdef class SharedNames:
    cdef public dict _made
    cdef public dict _told
    cdef public bint _unnamed_is_there
    cdef public bint is_supposed
    cdef public bint has_made
    cdef public bint is_unsure
    cdef bytes _mark
    cdef bytes _last_tail
    cdef bytes _last_mark
    cdef bytes _last_shared
    cdef bytes _changing

    cpdef attached(self)

    cpdef settled(self, dict prepared)

    @cython.locals(name_at=Py_ssize_t, tail=bytes, shared=bytes)
    cpdef bytes translate_at_once(self, Flight flight, Held held, bytes mark, dict shapes)

    cpdef sent_at_once(self, Flight flight, Held held, bytes mark, bint is_new)

    cpdef sent_query_at_once(self)
