"""Creating and renewing the certificates, as setup-zookeeper.md describes."""

import re

from .commands import wait_until
from .sections import Section


def issue_certificates(issuer, machines):
    """Put new certificates in root's home directory on every machine. ``issuer`` keeps the certificate authority."""
    section = Section("setup-zookeeper.md", "Create the certificates")
    block = section.block("sh")
    issuer.run(f"{section.span('apt install')}; mkdir -p /root/ca")
    for machine in machines:
        issuer.run(block.replace("HOST", machine.full_name).replace("ADDRESS", machine.address), "/root/ca")
        for name in ("ca.pem", "server.pem"):
            issuer.copy(f"/root/ca/{machine.full_name}/{name}", machine)


def replace_certificate(machine, install, start, client_options=""):
    """Repeat the `install -o` command of one section, and restart the server that the other one starts."""
    [command] = re.findall(r"^install -o .*", install.block("sh"), re.MULTILINE)
    unit = start.span("systemctl").split()[-1]
    machine.run(f"{command}\nsystemctl restart {unit}")
    new = machine.run("openssl x509 -in server.pem")
    address = f"{machine.address}:{start.ports()[0]}"

    def is_served():
        output = machine.run(f"openssl s_client -CAfile ca.pem -x509_strict -connect {address} {client_options} || :")
        return new in output and "Verification: OK" in output

    wait_until(is_served, f"{unit} on {machine.name} presents its new certificate")
