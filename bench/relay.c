/* Minimal single-threaded TCP relay: copies bytes between each client and a dedicated server connection.

       relay LISTEN_PORT SERVER_PORT epoll|uring

   It does no parsing, pooling or limiting, so bench/proxy.py uses its cost as the lower bound for any pooler.
   `uring` needs liburing 2.3 and Linux 6.1. */

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

enum { SOCKETS_MAX = 1 << 16, EVENTS = 256, BUFFER_BYTES = 4096, BUFFERS = 1024 };

static int peer_of[SOCKETS_MAX]; /* the peer of each socket; 0 once the pair is closed */
static int listener;
static struct sockaddr_in server;

static void fail(const char *operation)
{
    perror(operation);
    exit(1);
}

static struct sockaddr_in loopback_address(int port)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port)};
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    return address;
}

static void set_nodelay(int fd)
{
    int yes = 1;
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
}

/* Open a server connection for a new client and return its socket. */
static int connect_pair(int client)
{
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    if (fd < 0 || fd >= SOCKETS_MAX || connect(fd, (struct sockaddr *)&server, sizeof server))
        fail("connect");
    set_nodelay(client);
    set_nodelay(fd);
    peer_of[client] = fd;
    peer_of[fd] = client;
    return fd;
}

static void close_pair(int fd)
{
    int peer = peer_of[fd];
    if (!peer)
        return;
    peer_of[fd] = peer_of[peer] = 0;
    shutdown(fd, SHUT_RDWR);
    shutdown(peer, SHUT_RDWR);
}

static void watch(int poll, int fd, unsigned events)
{
    struct epoll_event event = {.events = events, .data.fd = fd};
    if (epoll_ctl(poll, EPOLL_CTL_ADD, fd, &event))
        fail("epoll_ctl");
}

static void relay_by_epoll(void)
{
    static char buffer[1 << 16];
    struct epoll_event events[EVENTS];
    int poll = epoll_create1(0);
    watch(poll, listener, EPOLLIN);
    for (;;) {
        int count = epoll_wait(poll, events, EVENTS, -1);
        for (int i = 0; i < count; i++) {
            int fd = events[i].data.fd;
            if (fd == listener) {
                int client = accept(listener, NULL, NULL);
                watch(poll, connect_pair(client), EPOLLIN | EPOLLET);
                watch(poll, client, EPOLLIN | EPOLLET);
                continue;
            }
            ssize_t size = recv(fd, buffer, sizeof buffer, MSG_DONTWAIT);
            if (size > 0 && peer_of[fd])
                send(peer_of[fd], buffer, size, MSG_NOSIGNAL);
            else if (size == 0 || errno != EAGAIN)
                close_pair(fd);
        }
    }
}

#if __has_include(<liburing.h>)
#include <liburing.h>

enum { ACCEPTED = 1, RECEIVED, SENT };

static struct io_uring ring;
static struct io_uring_buf_ring *free_buffers;
static char buffers[BUFFERS][BUFFER_BYTES];

static struct io_uring_sqe *next_sqe(void)
{
    struct io_uring_sqe *sqe = io_uring_get_sqe(&ring);
    if (sqe)
        return sqe;
    io_uring_submit(&ring);
    return io_uring_get_sqe(&ring);
}

/* Tag a request for its completion handler. Call this last, because io_uring_prep_* clears the tag. */
static void set_tag(struct io_uring_sqe *sqe, int kind, int number)
{
    sqe->user_data = (unsigned long long)kind << 32 | number;
}

static void receive(int fd)
{
    struct io_uring_sqe *sqe = next_sqe();
    io_uring_prep_recv_multishot(sqe, fd, NULL, 0, 0);
    sqe->flags |= IOSQE_BUFFER_SELECT;
    set_tag(sqe, RECEIVED, fd);
}

static void free_buffer(int id)
{
    io_uring_buf_ring_add(free_buffers, buffers[id], BUFFER_BYTES, id, BUFFERS - 1, 0);
    io_uring_buf_ring_advance(free_buffers, 1);
}

static void forward(int fd, int id, int size)
{
    struct io_uring_sqe *sqe;
    if (!peer_of[fd]) {
        free_buffer(id);
        return;
    }
    sqe = next_sqe();
    io_uring_prep_send(sqe, peer_of[fd], buffers[id], size, MSG_NOSIGNAL);
    set_tag(sqe, SENT, id);
}

static void handle_completion(struct io_uring_cqe *cqe)
{
    int kind = cqe->user_data >> 32, number = (int)cqe->user_data;
    if (kind == ACCEPTED && cqe->res >= 0) {
        receive(connect_pair(cqe->res));
        receive(cqe->res);
    } else if (kind == SENT) {
        free_buffer(number);
    } else if (kind == RECEIVED) {
        if (cqe->res > 0)
            forward(number, cqe->flags >> IORING_CQE_BUFFER_SHIFT, cqe->res);
        else if (cqe->res != -ENOBUFS)
            close_pair(number);
        if (!(cqe->flags & IORING_CQE_F_MORE) && peer_of[number])
            receive(number);
    }
}

static void relay_by_uring(void)
{
    struct io_uring_params params = {.flags = IORING_SETUP_SINGLE_ISSUER | IORING_SETUP_DEFER_TASKRUN};
    struct io_uring_buf_reg registered = {.ring_entries = BUFFERS};
    if ((errno = -io_uring_queue_init_params(EVENTS * 4, &ring, &params)))
        fail("io_uring");
    io_uring_register_ring_fd(&ring);
    if (posix_memalign((void **)&free_buffers, 4096, BUFFERS * sizeof(struct io_uring_buf)))
        fail("posix_memalign");
    registered.ring_addr = (unsigned long)free_buffers;
    if ((errno = -io_uring_register_buf_ring(&ring, &registered, 0)))
        fail("io_uring_register_buf_ring");
    io_uring_buf_ring_init(free_buffers);
    for (int id = 0; id < BUFFERS; id++)
        free_buffer(id);
    struct io_uring_sqe *sqe = next_sqe();
    io_uring_prep_multishot_accept(sqe, listener, NULL, NULL, 0);
    set_tag(sqe, ACCEPTED, 0);
    for (;;) {
        struct io_uring_cqe *cqe;
        unsigned head, count = 0;
        io_uring_submit_and_wait(&ring, 1);
        io_uring_for_each_cqe(&ring, head, cqe) {
            handle_completion(cqe);
            count++;
        }
        io_uring_cq_advance(&ring, count);
    }
}
#else
static void relay_by_uring(void)
{
    fprintf(stderr, "built without liburing: install liburing-dev\n");
    exit(1);
}
#endif

int main(int argc, char **argv)
{
    int yes = 1;
    if (argc != 4) {
        fprintf(stderr, "usage: relay LISTEN_PORT SERVER_PORT epoll|uring\n");
        return 2;
    }
    struct sockaddr_in address = loopback_address(atoi(argv[1]));
    server = loopback_address(atoi(argv[2]));
    listener = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 1024))
        fail("listen");
    if (strcmp(argv[3], "uring") == 0)
        relay_by_uring();
    else
        relay_by_epoll();
}
