"""Translates what Terraform has created into files for site.sh, in the current directory.

metadata/ADDRESS holds a host's instance metadata, and hosts/NAME links to it. firewall.nft enforces the security groups
between the hosts. names lists the endpoints of AWS.
"""

import base64
import json
from pathlib import Path

import boto3

state = json.loads(Path("state.json").read_text())
credentials = {
    "Code": "Success", "AccessKeyId": "host", "SecretAccessKey": "test", "Token": "test",
    "Expiration": "2099-01-01T00:00:00Z",
}


def resources(kind, site=""):
    return [r["Values"] for r in state if r["Type"] == kind and r["Address"].startswith(f"module.{site}")]


# moto ignores conditions, so the rule against plain HTTP would refuse every request.
for bucket in resources("aws_s3_bucket"):
    boto3.client("s3").delete_bucket_policy(Bucket=bucket["bucket"])

boto3.client("autoscaling").set_desired_capacity(AutoScalingGroupName="rxvision-test-default-m6i.large", DesiredCapacity=1)
Path("hosts").mkdir(exist_ok=True)
members, names = {}, []
for site, region in ("primary", "us-east-1"), ("standby", "us-west-2"):
    specs = {i["tags"]["Name"]: i for i in resources("aws_instance", site)}
    for template in resources("aws_launch_template", site):
        specs[template["name"]] = template | {"user_data": base64.b64decode(template["user_data"]).decode()}

    for reservation in boto3.client("ec2", region).describe_instances()["Reservations"]:
        for instance in reservation["Instances"]:
            tags = {tag["Key"]: tag["Value"] for tag in instance["Tags"]}
            if tags["Name"].endswith(("server-1", "server-2")):
                continue
            spec, address = specs[tags["Name"]], instance["PrivateIpAddress"]
            members[spec["vpc_security_group_ids"][0]] = address
            folder = Path("metadata", address).resolve()
            folder.mkdir(parents=True)
            Path("hosts", f"{site}-{tags['rxvision:role']}").symlink_to(folder)
            for name, value in {
                "user-data": spec["user_data"], "instance-id": instance["InstanceId"], "local-ipv4": address,
                "instance-life-cycle": "on-demand", "document": json.dumps({"region": region}), "token": "session",
                "security-credentials": "role", "role": json.dumps(credentials),
            }.items():
                (folder / name).write_text(value)

    buckets = [bucket["bucket"] + ".s3" for bucket in resources("aws_s3_bucket", site)]
    names += [f"{name}.{region}.amazonaws.com" for name in ["autoscaling", "ec2", "secretsmanager", "sns", "sts", *buckets]]
Path("names").write_text("\n".join(names) + "\n")

with open("firewall.nft", "w") as out:
    print("add table ip groups", file=out)
    for direction, own, other in ("ingress", "daddr", "saddr"), ("egress", "saddr", "daddr"):
        chain = f"ip groups {direction}_rules"
        print(f"add chain {chain} {{ type filter hook forward priority 0; policy drop; }}", file=out)
        print(f"add rule {chain} ct state established,related accept", file=out)
        for rule in resources(f"aws_vpc_security_group_{direction}_rule"):
            host = members.get(rule["security_group_id"])
            peer = rule["cidr_ipv4"] or members.get(rule["referenced_security_group_id"])
            if host and peer:
                ports = f"{rule['ip_protocol']} dport {{ {rule['from_port']}-{rule['to_port']} }}"
                print(f"add rule {chain} ip {own} {host} ip {other} {peer} {ports} accept", file=out)
