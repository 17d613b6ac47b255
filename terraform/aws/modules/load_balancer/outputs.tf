output "dns" {
  description = "DNS name and hosted zone of the load balancer."
  value       = { name = aws_lb.this.dns_name, zone_id = aws_lb.this.zone_id }
}

output "ports" {
  description = "Ports on which the load balancer listens: inference, api, mlflow and, with an origin, cdn."
  value       = { for name, service in local.services : name => service.listen }
}

output "target_group_arns" {
  description = "Target groups: inference for the gateways, and the others for the servers."
  value       = { for name, group in aws_lb_target_group.this : name => group.arn }

  depends_on = [aws_lb_listener.this]
}

output "metric_dimensions" {
  description = "CloudWatch dimensions of the target groups inference and api."
  value = {
    for name, group in aws_lb_target_group.this : name => {
      LoadBalancer = aws_lb.this.arn_suffix
      TargetGroup  = group.arn_suffix
    }
  }
}
