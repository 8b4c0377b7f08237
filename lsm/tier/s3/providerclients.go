package s3

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"reflect"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/credentials/ec2rolecreds"
	"github.com/aws/aws-sdk-go-v2/credentials/endpointcreds"
	"github.com/aws/aws-sdk-go-v2/credentials/processcreds"
	"github.com/aws/aws-sdk-go-v2/credentials/stscreds"
	"github.com/aws/aws-sdk-go-v2/feature/ec2/imds"
	"github.com/aws/aws-sdk-go-v2/service/sso"
	"github.com/aws/aws-sdk-go-v2/service/sts"
	"github.com/aws/smithy-go/logging"
	"github.com/aws/smithy-go/middleware"

	"kvd/lsm/smallfile"
)

// providerClients configures how the SDK talks to providers of credentials, such as the token
// service (STS) or a container's agent. These exchanges carry secrets, so they follow no redirect
// and are not logged. They are not retried either, because the refresher does that.
type providerClients struct {
	env     config.EnvConfig
	profile config.SharedConfig

	stsEndpoint string // empty for Amazon's
	viaProxy    *awshttp.BuildableClient

	// direct is for services on this machine. A proxy would see their credentials, or return those
	// of its own machine.
	direct aws.HTTPClient
}

func (e environment) newClients(profile config.SharedConfig) (*providerClients, error) {
	if e.invalid != nil {
		return nil, e.explainSettings(e.invalid)
	}
	t, err := newTransport(cmp.Or(e.CustomCABundle, profile.CustomCABundle))
	if err != nil {
		return nil, err
	}
	c := &providerClients{env: e.EnvConfig, profile: profile, viaProxy: newProviderClient(t),
		stsEndpoint: cmp.Or(endpointVariable("STS"), e.profileEndpoint(profile, "STS"))}

	t.Proxy = http.ProxyURL(nil)
	c.direct = newProviderClient(t).Freeze() // or the metadata client would replace its dialer
	return c, nil
}

// loadOptions applies c to the SDK's chain.
func (c *providerClients) loadOptions() []func(*config.LoadOptions) error {
	return []func(*config.LoadOptions) error{
		config.WithHTTPClient(c.viaProxy),
		config.WithAPIOptions([]func(*middleware.Stack) error{refuseEmptyResults}),
		config.WithLogger(logging.Nop{}),
		config.WithRetryer(noRetries),
		config.WithDefaultRegion(c.defaultRegion()),

		// Every other mode replaces the dialer, and "auto" also asks the metadata service.
		config.WithDefaultsMode(aws.DefaultsModeLegacy),

		config.WithEndpointCredentialOptions(c.configureContainer),
		config.WithEC2RoleCredentialOptions(c.configureInstance),

		// The SDK calls the next two once more without a client, to validate the options.
		config.WithWebIdentityRoleCredentialOptions(func(o *stscreds.WebIdentityRoleOptions) {
			if client, ok := o.Client.(*sts.Client); ok {
				o.Client = sts.New(client.Options(), c.configureTokenService)
			}
		}),
		config.WithAssumeRoleCredentialOptions(func(o *stscreds.AssumeRoleOptions) {
			o.RoleSessionName = cmp.Or(o.RoleSessionName, "kvd") // names kvd in audit logs
			if client, ok := o.Client.(*sts.Client); ok {
				options := client.Options()
				options.Credentials = c.silence(options.Credentials)
				o.Client = sts.New(options, c.configureTokenService)
			}
		}),
	}
}

// silence replaces the SDK's provider for credential_process, and returns any other unchanged. The
// SDK gives the command the standard error of this process, where a trace would log its secrets.
func (c *providerClients) silence(provider aws.CredentialsProvider) aws.CredentialsProvider {
	if !aws.IsCredentialsProvider(provider, (*processcreds.Provider)(nil)) {
		return provider
	}
	shell := processcreds.DefaultNewCommandBuilder{
		Args: []string{lastSource(c.profile).CredentialProcess}}
	build := func(ctx context.Context) (*exec.Cmd, error) {
		cmd, err := shell.NewCommand(ctx)
		if err == nil {
			cmd.Stdin, cmd.Stderr = nil, nil
			cmd.WaitDelay = time.Second // a child of the shell may keep the output open
		}
		return cmd, err
	}
	return processcreds.NewProviderCommand(processcreds.NewCommandBuilderFunc(build),
		func(o *processcreds.Options) { o.Timeout = fetchTimeout })
}

// config applies c to a client outside the SDK's chain.
func (c *providerClients) config() aws.Config {
	return aws.Config{HTTPClient: c.viaProxy, Logger: logging.Nop{}, Retryer: noRetries,
		Region: cmp.Or(c.env.Region, c.defaultRegion()), ConfigSources: []any{c.env, c.profile}}
}

func noRetries() aws.Retryer { return aws.NopRetryer{} }

// defaultRegion is the region of the token service if none is configured. The SDK requires one.
func (c *providerClients) defaultRegion() string {
	if c.stsEndpoint != "" {
		return "us-east-1"
	}
	return "aws-global"
}

// configureTokenService applies an endpoint that is set for all services. The SDK's chain ignores
// it, and would send Amazon a token that is meant for another store.
func (c *providerClients) configureTokenService(o *sts.Options) {
	if c.stsEndpoint != "" {
		o.BaseEndpoint = &c.stsEndpoint
		o.EndpointOptions = sts.EndpointResolverOptions{} // FIPS and dual-stack are Amazon's
	}
}

func (c *providerClients) configureContainer(o *endpointcreds.Options) {
	o.HTTPClient = c.direct
	o.APIOptions = []func(*middleware.Stack) error{refuseEmptyResults}
	o.Retryer = noRetries()
	o.AuthorizationToken = c.env.ContainerAuthorizationToken
	if path := os.Getenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"); path != "" {
		o.AuthorizationTokenProvider = endpointcreds.TokenProviderFunc(func() (string, error) {
			token, err := smallfile.Read(path)
			return strings.TrimSpace(string(token)), err
		})
	}
}

func (c *providerClients) configureInstance(o *ec2rolecreds.Options) {
	o.Client = imds.NewFromConfig(c.config(), func(o *imds.Options) { o.HTTPClient = c.direct })
}

// newProviderClient returns a client with the CAs, the dialer and the proxy of t.
// The SDK accepts no other type of client together with a CA bundle.
func newProviderClient(t *http.Transport) *awshttp.BuildableClient {
	// The client needs its own timeout, because the SDK's cache removes the caller's deadline.
	client := awshttp.NewBuildableClient().WithTimeout(fetchTimeout)
	proxy := t.Proxy
	return client.WithTransportOptions(func(o *http.Transport) {
		o.TLSClientConfig.RootCAs = t.TLSClientConfig.RootCAs
		o.DialContext = t.DialContext
		o.DisableKeepAlives = true // nothing closes the client

		// This is the only hook of the client that sees a redirected request.
		o.Proxy = func(r *http.Request) (*url.URL, error) {
			if r.Response != nil {
				return nil, errRedirect
			}
			return proxy(r)
		}
	})
}

var errRedirect = errors.New("the provider responded with a redirect")

var errNoAccessKey = errors.New("the response contains no access key")

// refuseEmptyResults fails a request whose response is "null" or lacks the credentials. Some of the
// SDK's providers dereference them unchecked, in a goroutine whose panic would end the process.
func refuseEmptyResults(stack *middleware.Stack) error {
	check := func(ctx context.Context, in middleware.InitializeInput,
		next middleware.InitializeHandler) (
		out middleware.InitializeOutput, metadata middleware.Metadata, err error) {
		defer func() {
			if recover() != nil { // the decoder of an error that is "null"
				err = errNoAccessKey
			}
		}()

		out, metadata, err = next.HandleInitialize(ctx, in)
		if err == nil && isEmptyResult(out.Result) {
			err = errNoAccessKey
		}
		return out, metadata, err
	}
	return stack.Initialize.Add(
		middleware.InitializeMiddlewareFunc("RefuseEmptyResults", check), middleware.Before)
}

func isEmptyResult(result any) bool {
	if role, ok := result.(*sso.GetRoleCredentialsOutput); ok {
		return role.RoleCredentials == nil
	}
	return result == nil || reflect.ValueOf(result).IsZero()
}
