mock_provider "aws" {}

variables {
  name            = "rxvision-test"
  domain          = "cdn.example.com"
  certificate_arn = "arn:aws:acm:us-east-1:111122223333:certificate/1"
  zone_id         = "Z1"
  origin_domain   = "api.example.com"
}

run "defaults" {
  assert {
    condition     = aws_cloudfront_distribution.this.ordered_cache_behavior[*].path_pattern == tolist(["/ui/assets/*", "/v1/files/*"])
    error_message = "Only the console's files and signed files may be cached."
  }

  assert {
    condition     = aws_cloudfront_cache_policy.files.min_ttl == 0 && aws_cloudfront_cache_policy.files.default_ttl == 0
    error_message = "A longer lifetime would serve a model without a check of its signature."
  }

  assert {
    condition     = aws_cloudfront_origin_request_policy.signature.headers_config[0].header_behavior == "none"
    error_message = "A token must not reach the servers with a request whose response may be cached."
  }
}

run "certificate_elsewhere" {
  command = plan

  variables {
    certificate_arn = "arn:aws:acm:eu-west-1:111122223333:certificate/1"
  }

  expect_failures = [var.certificate_arn]
}
