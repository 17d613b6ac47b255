package terraform

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

const clusterName = "rxvision-test"

// TestSimulatedAWS applies, changes and destroys each example with the real provider. In between, it asks the simulated
// API what exists.
func TestSimulatedAWS(t *testing.T) {
	rxtest.Require(t, rxtest.Part("aws"))
	for i, example := range examples {
		t.Run(example, func(t *testing.T) {
			t.Parallel()
			aws := startSimulator(t)
			regions := []string{"us-east-1", "us-west-2"}[:i+1]
			aws.registerImages(regions...)
			variables := map[string]any{"environment": "test", "vpc_cidr": "10.0.0.0/16"}
			if example == "single-region" {
				variables["database"] = struct{}{}
				variables["cache"] = struct{}{}
				variables["protect_data"] = false
			}
			w := newWorkspace(t, "aws/examples/"+example, aws.env()...)
			w.lifecycle(variables, func() {
				for _, region := range regions {
					aws.checkFirewall(region)
					aws.checkEncryption(region)
					aws.checkTags(region)
				}
				aws.checkBuckets(len(regions) > 1)
				if example == "single-region" {
					addNodeOnDemand(t, aws, regions[0])
					w.wantEmptyPlan() // Terraform leaves the new nodes alone
				}
			})
			for _, region := range regions {
				if left := aws.inventory(region); len(left) > 0 {
					t.Errorf("left in %s after destroy: %v", region, slices.Sorted(maps.Keys(left)))
				}
			}
		})
	}
}

// simulator is a process of testdata/simulator.py. It is not safe for concurrent use.
type simulator struct {
	t       *testing.T
	url     string
	calls   *json.Encoder
	answers *json.Decoder
}

type arguments = map[string]any

func startSimulator(t *testing.T) *simulator {
	cmd := exec.Command(filepath.Join(filepath.Dir(os.Getenv("MOTO")), "python"), "-B", "testdata/simulator.py")
	cmd.Env = append(os.Environ(), "MOTO_EC2_LOAD_DEFAULT_AMIS=false")
	cmd.Stderr = t.Output()
	stdin, err := cmd.StdinPipe()
	check(t, err)
	stdout, err := cmd.StdoutPipe()
	check(t, err)
	check(t, cmd.Start())
	t.Cleanup(func() {
		check(t, stdin.Close())
		check(t, cmd.Wait())
	})
	s := &simulator{t: t, calls: json.NewEncoder(stdin), answers: json.NewDecoder(stdout)}
	check(t, s.answers.Decode(&s.url))
	return s
}

// env returns the environment that directs the AWS SDK to the simulator, and hides the user's own account.
func (s *simulator) env() []string {
	return []string{
		"AWS_ENDPOINT_URL=" + s.url, "AWS_ACCESS_KEY_ID=test", "AWS_SECRET_ACCESS_KEY=test", "AWS_MAX_ATTEMPTS=3",
		"AWS_PROFILE=", "AWS_CONFIG_FILE=" + os.DevNull, "AWS_SHARED_CREDENTIALS_FILE=" + os.DevNull,
		// The SDK prefixes this service's host with the account ID, so only a proxy can receive its requests.
		"AWS_ENDPOINT_URL_S3_CONTROL=http://s3-control.invalid", "HTTP_PROXY=" + s.url,
	}
}

// call calls a method of boto3, such as ec2.describe_vpcs, and decodes the answer into out unless that is nil.
func (s *simulator) call(region, method string, args arguments, out any) {
	s.t.Helper()
	service, operation, _ := strings.Cut(method, ".")
	if out == nil {
		out = new(any)
	}
	check(s.t, s.calls.Encode([]any{region, service, operation, args}))
	check(s.t, s.answers.Decode(out))
}

func (s *simulator) registerImages(regions ...string) {
	for _, region := range regions {
		for _, kind := range []string{"server", "gpu", "platform"} {
			s.call(region, "ec2.register_image", arguments{
				"Name": "rxvision-" + kind + "-1.0.0-1", "Architecture": "x86_64", "RootDeviceName": "/dev/xvda",
			}, nil)
		}
	}
}

type tags []struct{ Key, Value string }

func (list tags) get(key string) string {
	for _, tag := range list {
		if tag.Key == key {
			return tag.Value
		}
	}
	return ""
}

// checkFirewall compares the rules of the security groups with the documented ports.
func (s *simulator) checkFirewall(region string) {
	var documented map[string]struct {
		Protocol    string
		First, Last int
		From, To    []string
	}
	check(s.t, json.Unmarshal([]byte(read(s.t, "modules/ports/ports.json")), &documented))
	var groups struct {
		SecurityGroups []struct {
			GroupID string
			Tags    tags
		}
	}
	s.call(region, "ec2.describe_security_groups", nil, &groups)
	roles := map[string]string{} // by group ID; includes the VPC's default group
	for _, g := range groups.SecurityGroups {
		if role, ok := strings.CutPrefix(g.Tags.get("Name"), clusterName+"-"); ok {
			roles[g.GroupID] = role
		}
	}
	isGroup := func(role string) bool { return slices.Contains(slices.Collect(maps.Values(roles)), role) }
	rule := func(role, direction, peer, protocol string, first, last int) string {
		return fmt.Sprintf("%s %s %s: %s %d-%d", role, direction, peer, protocol, first, last)
	}

	// A peer is a role, "internet" or "network". Networks stand for clients, operators and the other site's hosts.
	required := map[string]bool{}
	for _, p := range documented {
		for _, from := range p.From {
			for _, to := range p.To {
				source := from
				if !isGroup(from) {
					source = "network"
				}
				if isGroup(to) {
					required[rule(to, "from", source, p.Protocol, p.First, p.Last)] = true
				}
				if isGroup(from) {
					required[rule(from, "to", to, p.Protocol, p.First, p.Last)] = true
				}
			}
		}
	}
	allowed := maps.Clone(required)
	if strings.HasSuffix(s.t.Name(), "two-regions") {
		for _, name := range []string{"rpc", "tasks", "tasks_udp", "logs", "metrics", "api", "gateway"} {
			p := documented[name]
			if name == "api" || name == "gateway" {
				p.From = []string{"platform"}
			}
			for _, to := range p.To {
				allowed[rule(to, "from", "network", p.Protocol, p.First, p.Last)] = true
			}
			for _, from := range p.From {
				allowed[rule(from, "to", "network", p.Protocol, p.First, p.Last)] = true
			}
		}
	}

	var rules struct {
		SecurityGroupRules []struct {
			GroupID, IPProtocol, CidrIPv4 string
			FromPort, ToPort              int
			IsEgress                      bool
			ReferencedGroupInfo           struct{ GroupID string }
		}
	}
	s.call(region, "ec2.describe_security_group_rules", nil, &rules)
	for _, r := range rules.SecurityGroupRules {
		if roles[r.GroupID] == "" {
			continue
		}
		peer := "network"
		switch {
		case r.ReferencedGroupInfo.GroupID != "":
			peer = roles[r.ReferencedGroupInfo.GroupID]
		case r.CidrIPv4 == "0.0.0.0/0":
			peer = "internet"
		}
		direction := "from"
		if r.IsEgress {
			direction = "to"
		}
		got := rule(roles[r.GroupID], direction, peer, r.IPProtocol, r.FromPort, r.ToPort)
		if !allowed[got] {
			s.t.Errorf("%s: undocumented rule: %s", region, got)
		}
		delete(required, got)
	}
	if len(required) > 0 || len(roles) == 0 {
		s.t.Errorf("%s: the groups %v lack the rules %v", region, roles, slices.Sorted(maps.Keys(required)))
	}
}

// checkEncryption checks the servers' disks, the launch templates, the secrets and the database.
func (s *simulator) checkEncryption(region string) {
	var found struct { // each call fills one field
		Volumes []struct {
			VolumeID    string
			Encrypted   bool
			Attachments []struct{ InstanceID string }
		}
		LaunchTemplates []struct{ LaunchTemplateName string }
		SecretList      []struct {
			Name, KMSKeyID         string
			SecretVersionsToStages map[string]any
		}
		DBInstances []struct{ StorageEncrypted, PubliclyAccessible bool }
	}
	for _, method := range []string{
		"ec2.describe_volumes", "ec2.describe_launch_templates", "secretsmanager.list_secrets", "rds.describe_db_instances",
	} {
		s.call(region, method, nil, &found)
	}
	if len(found.Volumes) < 6 || len(found.LaunchTemplates) == 0 || len(found.SecretList) < 5 {
		s.t.Errorf("%s: got %+v, want volumes, launch templates and secrets", region, found)
	}
	for _, v := range found.Volumes {
		if !v.Encrypted {
			s.t.Errorf("%s: the volume %+v is not encrypted", region, v)
		}
	}
	for _, template := range found.LaunchTemplates {
		var versions struct {
			LaunchTemplateVersions []struct {
				LaunchTemplateData struct {
					BlockDeviceMappings []struct{ Ebs struct{ Encrypted bool } }
					MetadataOptions     struct{ HTTPTokens string }
				}
			}
		}
		name := template.LaunchTemplateName
		s.call(region, "ec2.describe_launch_template_versions", arguments{"LaunchTemplateName": name}, &versions)
		data := versions.LaunchTemplateVersions[0].LaunchTemplateData
		if !data.BlockDeviceMappings[0].Ebs.Encrypted || data.MetadataOptions.HTTPTokens != "required" {
			s.t.Errorf("%s: the launch template %s has %+v, want encryption and IMDSv2", region, name, data)
		}
	}
	for _, secret := range found.SecretList {
		ours := strings.HasPrefix(secret.Name, clusterName+"/") // RDS has a secret of its own
		if ours && (secret.KMSKeyID == "" || len(secret.SecretVersionsToStages) > 0) {
			s.t.Errorf("%s: got the secret %+v, want an empty one with a key", region, secret)
		}
	}
	for _, db := range found.DBInstances {
		if !db.StorageEncrypted || db.PubliclyAccessible {
			s.t.Errorf("%s: got the database %+v, want an encrypted and private one", region, db)
		}
	}
}

// checkBuckets checks that all buckets are private, encrypted and versioned, and whether one is replicated.
func (s *simulator) checkBuckets(wantReplication bool) {
	var list struct{ Buckets []struct{ Name string } }
	s.call("us-east-1", "s3.list_buckets", nil, &list)
	replicated := false
	for _, b := range list.Buckets {
		var found struct {
			Status                            string
			TagSet                            tags
			PublicAccessBlockConfiguration    map[string]bool
			ReplicationConfiguration          struct{ Rules []struct{ Status string } }
			ServerSideEncryptionConfiguration struct {
				Rules []struct{ ApplyServerSideEncryptionByDefault struct{ SSEAlgorithm string } }
			}
		}
		for _, what := range []string{
			"bucket_versioning", "bucket_tagging", "public_access_block", "bucket_replication", "bucket_encryption",
		} {
			s.call("us-east-1", "s3.get_"+what, arguments{"Bucket": b.Name}, &found)
		}
		got := fmt.Sprint(found.Status, " ", found.TagSet.get("rxvision:cluster"), " ",
			slices.Collect(maps.Values(found.PublicAccessBlockConfiguration)), found.ServerSideEncryptionConfiguration.Rules)
		if want := "Enabled " + clusterName + " [true true true true] [{{aws:kms}}]"; got != want {
			s.t.Errorf("bucket %s: got %s, want %s", b.Name, got, want)
		}
		for _, rule := range found.ReplicationConfiguration.Rules {
			replicated = replicated || rule.Status == "Enabled"
		}
	}
	if len(list.Buckets) < 2 || replicated != wantReplication {
		s.t.Errorf("got the buckets %v with replication %t, want %t", list.Buckets, replicated, wantReplication)
	}
}

// inventory returns the tags of the VPCs and of what costs money, by ID. It leaves out the default VPC.
func (s *simulator) inventory(region string) map[string]tags {
	type item struct {
		VpcID, InstanceID, VolumeID, NatGatewayID, AllocationID, AutoScalingGroupName string
		Tags                                                                          tags
	}
	var found struct {
		Vpcs, Volumes, NatGateways, Addresses, AutoScalingGroups []item
		Reservations                                             []struct{ Instances []item }
	}
	only := func(name, value string) []arguments { return []arguments{{"Name": name, "Values": []string{value}}} }
	s.call(region, "ec2.describe_vpcs", arguments{"Filters": only("is-default", "false")}, &found)
	s.call(region, "ec2.describe_instances", arguments{"Filters": only("instance-state-name", "running")}, &found)
	s.call(region, "ec2.describe_volumes", arguments{"Filters": only("tag:Name", clusterName+"-*")}, &found)
	s.call(region, "ec2.describe_nat_gateways", arguments{"Filter": only("state", "available")}, &found)
	s.call(region, "ec2.describe_addresses", nil, &found)
	s.call(region, "autoscaling.describe_auto_scaling_groups", nil, &found)
	items := slices.Concat(found.Vpcs, found.Volumes, found.NatGateways, found.Addresses, found.AutoScalingGroups)
	for _, r := range found.Reservations {
		items = append(items, r.Instances...)
	}
	all := map[string]tags{}
	for _, i := range items {
		all[cmp.Or(i.VolumeID, i.InstanceID, i.NatGatewayID, i.AllocationID, i.AutoScalingGroupName, i.VpcID)] = i.Tags
	}
	return all
}

func (s *simulator) checkTags(region string) {
	all := s.inventory(region)
	if len(all) < 20 {
		s.t.Errorf("%s: found only %v", region, all)
	}
	for id, tags := range all {
		if tags.get("rxvision:cluster") != clusterName {
			s.t.Errorf("%s: %s has the tags %v, want rxvision:cluster", region, id, tags)
		}
	}
}
