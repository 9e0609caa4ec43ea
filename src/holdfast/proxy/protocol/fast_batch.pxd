# Types for compiling fast_batch.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython

from holdfast.core.pgwire cimport headers


cdef list _NO_MESSAGES
cdef bytes _TRANSITION_TABLE
cdef bytes _SIMPLE
cdef bytes _SELECT
cdef int _QUERY
cdef int _SYNC
cdef int _DATA_ROW
cdef int _IDLE
cdef int _IN_TRANSACTION
cdef Py_ssize_t _HEADER_BYTES
cdef Py_ssize_t _BATCH_BYTES_MAX
cdef int _UNSUPPORTED
cdef int _STAY
cdef int _NEXT
cdef int _COMPLETE
cdef int _COMPLETE_NEXT
cdef int _READY
cdef int _DROP
cdef int _SUSPENDED
cdef int _FUNCTION_RESULT
cdef int _READY_FOR_QUERY
cdef int _EXECUTE_STATE
cdef object _COMMIT
cdef int _SPACE
cdef bytes _COMMIT_INITIALS
cdef bytes _WRITE_INITIALS
cdef bytes _SYNC_MESSAGE
cdef bytes _SYNC_STATES
cdef bytes _RANKS
cdef tuple _REQUEST_STATES
cdef int _SYNC_RANK
cdef int _PARSE
cdef int _BIND
cdef int _DESCRIBE
cdef int _PORTAL

@cython.locals(lowered=bytes)
cpdef bint is_plain(bytes text) except -1


@cython.final
cdef class _Template:
    cdef bytes _data
    cdef Py_ssize_t _message_start
    cdef Py_ssize_t _start
    cdef Py_ssize_t _end
    cdef bytes states

    cdef bytes fill(self, bytes value)


cdef dict _TOKEN_CALLS
cdef _Template _TOKEN_BEFORE_QUERY
cdef _Template _TOKEN_BEFORE_EXECUTE
cdef dict _TOKENS_BEFORE_SYNC
cdef _Template _CONVERTED_QUERY


@cython.final
cdef class FastBatch:
    cdef public bytes data
    cdef public bint is_done
    cdef public int status
    cdef public bint has_uncommitted_effects
    cdef public bint is_simple
    cdef public Py_ssize_t parse_end
    cdef public Py_ssize_t bind_start
    cdef public Py_ssize_t bind_end
    cdef public bytes name
    cdef public bytes portal
    cdef public bytes parse
    cdef public bint is_parse_recorded
    cdef public bytes shared_name
    cdef public bytes sql
    cdef public bytes tag
    cdef public tuple token
    cdef public bytes token_row
    cdef bytes _request_states
    cdef bytes _parsed_name
    cdef bytes _parsed_sql
    cdef bytes _bound_name
    cdef bytes _plain_sql
    cdef Py_ssize_t _request_index
    cdef list _forwarded
    cdef bytes _partial_message
    cdef bint _withholds_result

    @cython.locals(size=Py_ssize_t, kind=int, length="long long")
    cpdef bint try_begin(self, bytes data, dict texts) except -1

    @cython.locals(position=Py_ssize_t, end=Py_ssize_t, rank=int, previous_rank=int, rank_mask=int, kind=int, length="long long")
    cdef bint _try_begin_extended(self, bytes data, Py_ssize_t size, dict texts) except -1

    @cython.locals(body=Py_ssize_t, name_end=Py_ssize_t, sql_end=Py_ssize_t, portal_end=Py_ssize_t, name=bytes, sql=bytes)
    cdef bint _accept_message(self, int kind, bytes data, Py_ssize_t start, Py_ssize_t end, dict texts) except -1

    cpdef bint may_commit(self) except -1

    cpdef bint may_write(self) except -1

    @cython.locals(text=bytes, position=Py_ssize_t)
    cdef bint _begins_with(self, bytes initials) except -1

    cdef bint _executes(self) except -1

    @cython.locals(states=bytes, template=_Template)
    cdef bytes add_autocommit_token(self, bytes data, bytes content, bint is_forced)

    cdef bytes get_text(self)

    cdef bint needs_token(self, bint has_written) except -1

    @cython.locals(states=bytes, value=bytes, template=_Template, position=Py_ssize_t)
    cdef bytes add_token(self, bytes data, bytes content, int call_argument_count)

    cpdef reset(self)

    @cython.locals(
        size=Py_ssize_t, index=Py_ssize_t, position=Py_ssize_t, end=Py_ssize_t, non_row_count=Py_ssize_t, begin=Py_ssize_t,
        out=bytes, kind=int, length="long long", step=int, states=bytes, state=Py_ssize_t,
    )
    cpdef bytes process_response(self, bytes data)

    cdef bint _take_dropped(self, int kind, bytes data, Py_ssize_t start, Py_ssize_t end) except -1

    cdef bint _is_plain_completion(self, bytes data, Py_ssize_t body, Py_ssize_t end) except -1

    cdef bint _only_ends_transaction(self, bytes tag) except -1

    @cython.locals(status=int)
    cdef bint _handle_ready(self, bytes data, Py_ssize_t position, Py_ssize_t size) except -1

    @cython.locals(start=Py_ssize_t, end=Py_ssize_t, kind=int, length="long long")
    cdef _save_progress(self, bytes data, Py_ssize_t position, Py_ssize_t non_row_count)

    cdef _record_forwarded(self, bytes message)
