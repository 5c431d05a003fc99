# Runs one node on a Docker host. If no variables are set, the node runs as a standalone farm. To join an existing farm
# and configure Docker, see docs/ansible.md.
services:
  pullonce:
    image: ${PULLONCE_IMAGE:-ghcr.io/pullonce/pullonce:0.1.0}
    # The engine reaches the node on 127.0.0.1:5000, and peers reach it at the host's address.
    network_mode: host
    # Set these variables in a .env file in the same directory.
    environment: [P2PD_JOIN, P2PD_TRUST_TOKEN, P2PD_CATALOG_EXPECT, P2PD_UPSTREAMS, P2PD_ZONE]
    volumes: ["pullonce:/var/lib/p2pd"]
    restart: unless-stopped
    # Must be longer than registry.shutdown_grace (default: 20 seconds).
    stop_grace_period: 40s
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

volumes:
  pullonce:
