# One node for a Docker host. Without variables it is a farm of one. docs/ansible.md says how it joins a farm, and how Docker uses it.
services:
  pullonce:
    image: ${PULLONCE_IMAGE:-pullonce:0.1.0}
    # The engine reaches the node on 127.0.0.1:5000, and peers reach it at the host's address.
    network_mode: host
    # These come from the file .env beside this one.
    environment: [P2PD_JOIN, P2PD_TRUST_TOKEN, P2PD_CATALOG_EXPECT, P2PD_UPSTREAMS, P2PD_ZONE]
    volumes: ["pullonce:/var/lib/p2pd"]
    restart: unless-stopped
    # Longer than registry.shutdown_grace, which is 20 s.
    stop_grace_period: 40s
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

volumes:
  pullonce:
