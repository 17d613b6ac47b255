variable "name" {
  description = "Start of the names of the policies."
  type        = string
}

variable "domain" {
  description = "DNS name under which clients reach the CDN."
  type        = string
}

variable "certificate_arn" {
  description = "ACM certificate for the domain."
  type        = string

  validation {
    condition     = can(regex("^arn:aws:acm:us-east-1:", var.certificate_arn))
    error_message = "certificate_arn is \"${var.certificate_arn}\": CloudFront takes only ACM certificates in us-east-1."
  }
}

variable "origin_domain" {
  description = "Public DNS name of the load balancer. Its certificate must come from a public CA, and cover this name."
  type        = string
}

variable "origin_port" {
  description = "Port of the servers' API at the load balancer."
  type        = number
  default     = 7646
}

variable "zone_id" {
  description = "Public hosted zone that contains the domain."
  type        = string
}
