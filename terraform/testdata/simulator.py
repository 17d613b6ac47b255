"""Runs moto on a free port and prints its URL.

Each line of the standard input is a call, such as ["us-east-1", "ec2", "describe_vpcs", {}]. The answer is printed as
one line of JSON, which is {} for the status 404. The program exits at the end of its input.
"""

import functools
import json
import logging
import sys

import boto3
from botocore.exceptions import ClientError
from moto.server import ThreadedMotoServer

import gaps  # noqa: F401 (importing it patches the simulator)


logging.getLogger("werkzeug").setLevel(logging.ERROR)
server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
server.start()
url = "http://%s:%d" % server.get_host_and_port()
print(json.dumps(url), flush=True)


@functools.cache
def client(region, service):
    return boto3.client(service, region, endpoint_url=url, aws_access_key_id="test", aws_secret_access_key="test")


for line in sys.stdin:
    region, service, operation, arguments = json.loads(line)
    try:
        answer = getattr(client(region, service), operation)(**arguments or {})
    except ClientError as error:
        if error.response["ResponseMetadata"]["HTTPStatusCode"] != 404:
            raise
        answer = {}
    print(json.dumps(answer, default=str), flush=True)
