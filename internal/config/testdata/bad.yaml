data-dir: /srv/p2pd
zone: rack-12
registry:
  listen: ["127.0.0.1:5000", "localhost"]
  shutdown_grace: 20
peer: {listen: "0.0.0.0:5946"}
gossip: {listen: "0.0.0.0:5946", hold_down: soon}
admin: {listen: "127.0.0.1:5946", socket: }
join: 10.0.0.11:99999
cache: {max_size: 200%, min_free: 5XB}
limits: {buffer_memory: 1MiB, peer_uploads: 7}
egress: perhaps
zone: rack-13
default_upstream: other.example.com
upstreams:
  index.docker.io: {}
  "quay io": {}
  registry.example.com: {url: "ftp://registry.example.com", username: farm, color: red}
log: debug
hosted: {copies: [1, 2]}
