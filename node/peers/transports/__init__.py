"""The transports that download an artifact. They are chosen per fetch and tried in order.

The receiver always pulls: it knows the missing chunks, has reserved the space, and writes verified chunks to staging.
The next transport therefore resumes an interrupted download. An external program's output is rehashed (`scratch`).

    selection   a pure function that lists the usable transports in order, with reasons
    failover    has the table of transports, tries them in order, and reports each attempt
    p2p_http    spore's bulk protocol, from any node whose port is reachable
    aria2       `aria2c`, for large artifacts on several reachable nodes
    rsync       `rsync` over SSH, from a node whose port is unreachable
    relay       store and forward through a node that reaches both sides
"""
