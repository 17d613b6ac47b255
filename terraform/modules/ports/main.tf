# The connections that a region needs, for any cloud. TestPorts compares ports.json with the table in
# docs/operate/region-on-aws.md and with the program's defaults.

locals {
  documented = jsondecode(file("${path.module}/ports.json"))

  # A group is a set of hosts that the firewall knows. The other roles are outside the region.
  groups  = ["cache", "database", "endpoint", "gateway", "load_balancer", "node", "platform", "server"]
  sources = concat(local.groups, ["client", "operator"])
  targets = concat(local.groups, ["internet"])

  flows = merge([
    for name, port in merge(local.documented, var.extra_ports) : {
      for pair in setproduct(port.from, port.to) : "${name}:${pair[0]}:${pair[1]}" => {
        name     = name
        protocol = port.protocol
        first    = port.first
        last     = port.last
        from     = pair[0]
        to       = pair[1]
      }
    }
  ]...)
}
