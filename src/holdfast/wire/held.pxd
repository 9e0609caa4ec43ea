# Types for compiling held.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython


@cython.final
cdef class Held:
    cdef public object application_name
    cdef public object process_id
    cdef public dict settings
    cdef public dict prepared
    cdef public double unchecked_s


cdef class Kept:
    cdef public dict settings
    cdef public dict prepared
    cdef public dict shapes
    cdef public frozenset stale
    cdef public bytes noted
    cdef public frozenset pins
    cdef public frozenset prepared_by_sql
    cdef public bint has_reset_name
    cdef public list _uncommitted
    cdef public bytes _settings_mark
    cdef public bytes _taint

    cdef bytes mark_now(self)

    cdef bint has_all_on(self, Held held) except -1

    cdef _forget_shape(self, bytes name)
