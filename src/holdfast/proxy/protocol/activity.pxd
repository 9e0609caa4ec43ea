# Types for compiling activity.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython

from holdfast.core.pgwire cimport headers


cdef int _FREQUENT
cdef Py_ssize_t _TEXTS_BYTES_MAX


cdef class CatalogCheckSchedule:
    cdef public bytearray counts
    cdef public double due_s
    cdef public double budget_available_s
    cdef public bint has_hazards
    cdef public object hazards
    cdef public bint reads_sequences
    cdef public double last_skipped_s
    cdef public dict samples
    cdef public double interval_s
    cdef double _halved_s

    cpdef bint is_overdue(self, double now_s) except -1
    cpdef bint must_precede_write(self, double now_s, bytes query) except -1


@cython.final
cdef class UnverifiedStatements:
    cdef CatalogCheckSchedule _schedule
    cdef Py_ssize_t _bytes
    cdef public list texts
    cdef public bytes skipped
    cdef public bint is_infrequent
    cdef public bint needs_review
    cdef public object usage

    @cython.locals(counts=bytearray, shape=Py_ssize_t, count=int)
    cpdef add(self, bytes sql)

    @cython.locals(schedule=CatalogCheckSchedule)
    cpdef bint try_discard(self, double now_s) except -1
