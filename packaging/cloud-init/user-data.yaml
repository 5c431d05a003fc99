#cloud-config
# Makes a Debian or Ubuntu host with Docker an agent. Replace the URL, the checksum and the servers; see docs/ansible.md.
# Every container can read user data, so the token comes from the machine image.
runcmd:
  - set -e
  - curl -fsSL --retry 5 -o /var/cache/pullonce.deb https://files.example.com/pullonce.deb
  - echo "PACKAGE_SHA256  /var/cache/pullonce.deb" | sha256sum --check
  - apt-get install -y -o DPkg::Lock::Timeout=300 /var/cache/pullonce.deb
  - |
    echo 'gossip: {forget_after: 15m}' >>/etc/p2pd/p2pd.yaml
  # Exit code 3: the host is set up, but has not met the farm yet. Hosts may start in any order.
  - p2pctl join 10.0.0.11 10.0.0.12 10.0.0.13 --token-file /root/agent.token || [ $? = 3 ]
