# Types for compiling frames.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython

from holdfast.core.pgwire cimport headers


@cython.locals(size=Py_ssize_t, kind=int, length="long long")
cdef Py_ssize_t _find_run_end(bytes data, Py_ssize_t position, int run_kind, long long size_max) except -1
