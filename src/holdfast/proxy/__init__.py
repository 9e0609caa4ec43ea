"""The stable endpoint: clients connect here and stay, whichever server is the primary.

users      who may log in, and the keys to log in elsewhere as them
lookup     users whom the users file does not name
routing    which server serves what, by the store's word
syscalls   receiving and sending by descriptor
reactor    the turn of all sockets, and one socket's reading and writing
loop       the event loop that serves them while it waits
streams    connections as transports; listening and connecting
server     one connection to a server: login, check, replay
pool       server connections that sessions share, one for a transaction
sharing    a session's part in a pool
holds      statements that are held: counted, and bounded in number
lane       one port's way to a server: choosing, holding, pacing
admission  one port's gate and ramp: who is let in, who waits, who is refused
client     one connection of a client: start-up, TLS, authentication
tls        the certificate that clients are shown, and the handshake
turns      of those who log in, so that nobody else waits for all of them
fates      what becomes of a client's messages
fast       what both ways of a session share, and the fast one for common batches
relay      one session, the full way: every message in both directions, and what happens when its server is lost
preflight  checks that need a response before a message is forwarded: shapes of prepared statements
placement  the server for a token or an imported snapshot on the read-only port
repeats    reads that are lost with their server and asked again
catalog    cached analysis of a database's objects
state_check  checking a session's state against the server
orphans    statements whose clients have gone: they keep their places
deadlines  limits of time that neither the server nor its agent has kept
answers    what a client is told in place of a lost server's answer
status     the proxy's own HTTP endpoint
files      how many files may be open
garbage    when Python looks for objects that only refer to each other
ports      listening: for clients, and for who asks for the status
moving     a session that goes on in another process
succession one proxy takes the place of another
run        all of it together
process    its life: signals, and its end
"""
