#cloud-config
# Sets up a Debian or Ubuntu Docker host as an agent. Replace the URL, checksum and server addresses. See
# docs/ansible.md.
# Store the token in the machine image, because any container can read the user data.
runcmd:
  - set -e
  - curl -fsSL --retry 5 -o /var/cache/pullonce.deb https://files.example.com/pullonce.deb
  - echo "PACKAGE_SHA256  /var/cache/pullonce.deb" | sha256sum --check
  - apt-get install -y -o DPkg::Lock::Timeout=300 /var/cache/pullonce.deb
  - |
    echo 'gossip: {forget_after: 15m}' >>/etc/p2pd/p2pd.yaml
  # Exit code 3 means that the host is configured but has not reached the farm yet. Accept it so that hosts can start in
  # any order.
  - p2pctl join 10.0.0.11 10.0.0.12 10.0.0.13 --token-file /root/agent.token || [ $? = 3 ]
