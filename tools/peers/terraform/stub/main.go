// Command stub is a Terraform provider that has the schema of a real provider but calls no API. It accepts every
// change and invents the computed values. It does not know the real provider's value checks and defaults, nor which
// changes replace a resource.
//
// Its only argument is a file that ../schema.mjs wrote.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"

	proto "github.com/hashicorp/terraform-plugin-go/tfprotov5"
	"github.com/hashicorp/terraform-plugin-go/tfprotov5/tf5server"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: stub SCHEMA")
	}
	text, err := os.ReadFile(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	p := new(provider)
	if err := json.Unmarshal(text, p); err != nil {
		log.Fatalf("%s: %v", os.Args[1], err)
	}
	if err := tf5server.Serve("stub", func() proto.ProviderServer { return p }); err != nil {
		log.Fatal(err)
	}
}

// provider implements the calls that validate, test, plan, apply and destroy make. Any other call panics.
type provider struct {
	proto.ProviderServer `json:"-"`

	Config    *block
	Resources map[string]*block
	Data      map[string]*block

	region string // from the provider's configuration
}

func (p *provider) GetProviderSchema(
	context.Context, *proto.GetProviderSchemaRequest,
) (*proto.GetProviderSchemaResponse, error) {
	return &proto.GetProviderSchemaResponse{
		Provider:           p.Config.schema(),
		ResourceSchemas:    schemas(p.Resources),
		DataSourceSchemas:  schemas(p.Data),
		ServerCapabilities: &proto.ServerCapabilities{GetProviderSchemaOptional: true},
	}, nil
}

func (*provider) GetResourceIdentitySchemas(
	context.Context, *proto.GetResourceIdentitySchemasRequest,
) (*proto.GetResourceIdentitySchemasResponse, error) {
	return &proto.GetResourceIdentitySchemasResponse{}, nil
}

func (*provider) PrepareProviderConfig(
	_ context.Context, r *proto.PrepareProviderConfigRequest,
) (*proto.PrepareProviderConfigResponse, error) {
	return &proto.PrepareProviderConfigResponse{PreparedConfig: r.Config}, nil
}

func (p *provider) ConfigureProvider(
	_ context.Context, r *proto.ConfigureProviderRequest,
) (*proto.ConfigureProviderResponse, error) {
	config, err := r.Config.Unmarshal(p.Config.schema().ValueType())
	if err != nil {
		return nil, err
	}
	var values map[string]tftypes.Value
	if err := config.As(&values); err != nil {
		return nil, err
	}
	if region, ok := values["region"]; ok && region.IsKnown() {
		err = region.As(&p.region)
	}
	return &proto.ConfigureProviderResponse{}, err
}

func (*provider) StopProvider(context.Context, *proto.StopProviderRequest) (*proto.StopProviderResponse, error) {
	return &proto.StopProviderResponse{}, nil
}

func (*provider) ValidateResourceTypeConfig(
	context.Context, *proto.ValidateResourceTypeConfigRequest,
) (*proto.ValidateResourceTypeConfigResponse, error) {
	return &proto.ValidateResourceTypeConfigResponse{}, nil
}

func (*provider) ValidateDataSourceConfig(
	context.Context, *proto.ValidateDataSourceConfigRequest,
) (*proto.ValidateDataSourceConfigResponse, error) {
	return &proto.ValidateDataSourceConfigResponse{}, nil
}

func (p *provider) UpgradeResourceState(
	_ context.Context, r *proto.UpgradeResourceStateRequest,
) (*proto.UpgradeResourceStateResponse, error) {
	t := p.Resources[r.TypeName].schema().ValueType()
	v, err := r.RawState.Unmarshal(t)
	if err != nil {
		return nil, err
	}
	state, err := proto.NewDynamicValue(t, v)
	return &proto.UpgradeResourceStateResponse{UpgradedState: &state}, err
}

func (*provider) ReadResource(_ context.Context, r *proto.ReadResourceRequest) (*proto.ReadResourceResponse, error) {
	return &proto.ReadResourceResponse{NewState: r.CurrentState}, nil
}

func (p *provider) PlanResourceChange(
	_ context.Context, r *proto.PlanResourceChangeRequest,
) (*proto.PlanResourceChangeResponse, error) {
	unknown := func(_ string, t tftypes.Type) tftypes.Value { return tftypes.NewValue(t, tftypes.UnknownValue) }
	state, err := p.Resources[r.TypeName].complete(r.ProposedNewState, unknown)
	return &proto.PlanResourceChangeResponse{PlannedState: state}, err
}

func (p *provider) ApplyResourceChange(
	_ context.Context, r *proto.ApplyResourceChangeRequest,
) (*proto.ApplyResourceChangeResponse, error) {
	state, err := p.Resources[r.TypeName].complete(r.PlannedState, p.inventor(r.TypeName, r.PlannedState))
	return &proto.ApplyResourceChangeResponse{NewState: state}, err
}

func (p *provider) ReadDataSource(
	_ context.Context, r *proto.ReadDataSourceRequest,
) (*proto.ReadDataSourceResponse, error) {
	state, err := p.Data[r.TypeName].complete(r.Config, p.inventor(r.TypeName, r.Config))
	return &proto.ReadDataSourceResponse{State: state}, err
}
