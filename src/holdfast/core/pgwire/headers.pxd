# C implementations of the functions in headers.py, for compiled modules.

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.string cimport memchr, memcmp, memcpy


# The caller guarantees that five bytes are available.
cdef inline (int, long long) read_header(bytes data, Py_ssize_t position) noexcept:
    cdef const unsigned char* at = <const unsigned char*><const char*>data + position
    return at[0], (<long long>at[1] << 24) | (<long long>at[2] << 16) | (at[3] << 8) | at[4]


cdef inline Py_ssize_t find(bytes data, bytes byte, Py_ssize_t start, Py_ssize_t end) noexcept:
    cdef const char* begin = PyBytes_AS_STRING(data)
    cdef const char* found = NULL
    if start < end:
        found = <const char*>memchr(begin + start, PyBytes_AS_STRING(byte)[0], end - start)
    return -1 if found == NULL else found - begin


cdef inline bytes slice_bytes(bytes data, Py_ssize_t start, Py_ssize_t end):
    return PyBytes_FromStringAndSize(PyBytes_AS_STRING(data) + start, end - start)


cdef inline bint has_prefix_at(bytes data, bytes word, Py_ssize_t start) noexcept:
    cdef Py_ssize_t size = PyBytes_GET_SIZE(word)
    return start + size <= PyBytes_GET_SIZE(data) and not memcmp(
        PyBytes_AS_STRING(data) + start, PyBytes_AS_STRING(word), size
    )


cdef inline bytes replace_name(bytes data, Py_ssize_t message_start, Py_ssize_t name_start, Py_ssize_t name_end, bytes name):
    cdef Py_ssize_t size = PyBytes_GET_SIZE(data), more = PyBytes_GET_SIZE(name)
    cdef long long length = read_header(data, message_start)[1] + more - (name_end - name_start)
    cdef const char* old = PyBytes_AS_STRING(data)
    cdef bytes made = PyBytes_FromStringAndSize(NULL, size + more - (name_end - name_start))
    cdef char* new = PyBytes_AS_STRING(made)
    memcpy(new, old, name_start)
    memcpy(new + name_start, PyBytes_AS_STRING(name), more)
    memcpy(new + name_start + more, old + name_end, size - name_end)
    new[message_start + 1], new[message_start + 2] = <char>(length >> 24), <char>(length >> 16)
    new[message_start + 3], new[message_start + 4] = <char>(length >> 8), <char>length
    return made


cdef extern from *:
    """
    /* Of each word two letters that seldom follow each other: the second one by the first. */
    static const unsigned char holdfast_pairs[256] = {
        ['v'] = 'i', ['n'] = 'f', ['l'] = 'l', ['b'] = 'a', ['d'] = 'f', ['x'] = 'e', ['m'] = 'p', ['p'] = 's',
        ['V'] = 'i', ['N'] = 'f', ['L'] = 'l', ['B'] = 'a', ['D'] = 'f', ['X'] = 'e', ['M'] = 'p', ['P'] = 's',
        ['e'] = 'e', ['r'] = 'r', ['t'] = 'v', ['E'] = 'e', ['R'] = 'r', ['T'] = 'v', ['&'] = 34,
        ['c'] = 'k', ['C'] = 'k'};
    /* By the lower-case first letter of a pair: its word, and its offset in that word. */
    static const char* const holdfast_words[128] = {
        ['v'] = "advisory", ['n'] = "set_config", ['l'] = "deallocate", ['b'] = "database", ['d'] = "holdfast",
        ['x'] = "execute", ['m'] = "temp", ['p'] = "snapshot", ['e'] = "setseed", ['r'] = "currval",
        ['t'] = "lastval", ['&'] = "u&", ['c'] = "terminate_backend"};
    static const unsigned char holdfast_offsets[128] = {
        ['v'] = 2, ['n'] = 6, ['l'] = 3, ['b'] = 4, ['d'] = 3, ['x'] = 1, ['m'] = 2, ['p'] = 3, ['e'] = 4, ['r'] = 2,
        ['t'] = 3, ['&'] = 1, ['c'] = 12};
    """
    const unsigned char holdfast_pairs[256]
    const char* holdfast_words[128]
    const unsigned char holdfast_offsets[128]


# The terminating zero of the text matches no character of a word, which ends the comparison.
cdef inline bint begins_with_word(const unsigned char* at, const char* word) noexcept:
    while word[0] and (at[0] | 32) == (word[0] | 32):
        at += 1
        word += 1
    return not word[0]


cdef inline bint may_contain_keyword(bytes text) noexcept:
    cdef const unsigned char* begin = <const unsigned char*>PyBytes_AS_STRING(text)
    cdef const unsigned char* end = begin + PyBytes_GET_SIZE(text)
    cdef const unsigned char* at = begin
    cdef Py_ssize_t offset
    while at < end:  # bytes objects are zero-terminated
        if holdfast_pairs[at[0]] == (at[1] | 32):
            offset = holdfast_offsets[at[0] | 32]
            if at - begin >= offset and begins_with_word(at - offset, holdfast_words[at[0] | 32]):
                return True
        at += 1
    return False


cdef inline Py_ssize_t hash_shape(bytes data, Py_ssize_t start) noexcept:
    cdef const unsigned char* at = <const unsigned char*>PyBytes_AS_STRING(data) + start
    cdef unsigned int value = 0
    while True:
        while at[0] > c'9':  # letters take one comparison each
            value = value * 33 + at[0]
            at += 1
        if at[0] < c'-':
            if not at[0]:
                break
            value = value * 33 + at[0]
        elif at[0] == c'/' and at[1] == c'*':
            at += 1
            while at[1] and not (at[1] == c'/' and at[0] == c'*'):
                at += 1
        at += 1
    return (value ^ (value >> 12)) & 4095


cdef inline Py_ssize_t hash_statement(bytes data, Py_ssize_t start) noexcept:
    cdef const unsigned char* at = <const unsigned char*>PyBytes_AS_STRING(data) + start
    cdef unsigned int value = 0
    cdef unsigned char byte
    cdef bint in_word = False
    while at[0]:
        byte = at[0]
        at += 1
        in_word = c'a' <= (byte | 32) <= c'z' or byte == c'_' or byte > 127 or (in_word and c'0' <= byte <= c'9')
        if in_word or c'<' <= byte <= c'>':
            value = value * 33 + (byte | 32)
        elif byte == 39:  # a quote
            while at[0] and at[0] != 39:
                at += 1
            at += at[0] != 0
        elif byte == c'-' and at[0] == c'-':
            while at[0] and at[0] != 10:
                at += 1
        elif byte == c'/' and at[0] == c'*':
            while at[0] and not (at[0] == c'*' and at[1] == c'/'):
                at += 1
    return (value ^ (value >> 15)) & 0x3FFFFFFF
