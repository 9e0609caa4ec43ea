# Types for compiling gate.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython

from holdfast.model.row cimport Placed, Row


@cython.final
cdef class Tally:
    cdef public long long transactions
    cdef public long long inner
    cdef public double inside_ms
    cdef public double rest_ms
    cdef public double waited_ms
    cdef public long long received_bytes
    cdef public long long sent_bytes


cdef class Line


@cython.final
cdef class Permit(Placed):
    cdef public object traffic_class
    cdef public Line line
    cdef public bint is_in
    cdef public double since_ms
    cdef public object holder
    cdef public str tenant
    cdef public object counted
    cdef public Tally tally
    cdef public double rest_ms
    cdef public double rests_since_ms


@cython.final
cdef class Line:
    cdef public object settings
    cdef public dict waiting
    cdef public Row short
    cdef public bint is_gone
    cdef public set long
    cdef public double turns
    cdef public Py_ssize_t refused
    cdef public object quota
    cdef public dict tenants
    cdef public Py_ssize_t most_percent
    cdef public double yield_max_ms
    cdef public double let_in_ms


@cython.final
cdef class Durations:
    cdef double[::1] _ring
    cdef Py_ssize_t _next
    cdef Py_ssize_t _count

    cdef add(self, double duration_ms)


@cython.final
cdef class Gate:
    cdef public double long_ms
    cdef public object limit
    cdef public Py_ssize_t waited
    cdef public Py_ssize_t peak
    cdef public Durations durations_ms
    cdef Py_ssize_t _short
    cdef Py_ssize_t _long
    cdef public Py_ssize_t done
    cdef public double left_ms
    cdef double _since_ms
    cdef Py_ssize_t _done_then
    cdef double _turns
    cdef public dict lines

    @cython.locals(line=Line, limit=Py_ssize_t)
    cpdef bint enter_freely(self, Permit permit, double now_ms) except -1

    @cython.locals(row=Row, tally=Tally, inside_ms=double)
    cpdef leave(self, Permit permit, double now_ms)

    cpdef give_back(self, Permit permit)

    @cython.locals(line=Line)
    cdef Line _line(self, Permit permit)

    cdef _let_in(self, Permit permit, Line line, double now_ms, bint must)
