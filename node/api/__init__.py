"""The local socket, `DIR/agent.sock`: what the command line, scripts and training code ask of a running agent.

`server` and `connection` read requests and check them (`requests`); `door` says what can be asked; `service` answers,
and the `*_answers` beside it do so for one subject each.
"""
