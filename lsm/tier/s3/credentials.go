package s3

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"slices"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	awscreds "github.com/aws/aws-sdk-go-v2/credentials"
	"github.com/aws/aws-sdk-go-v2/credentials/ec2rolecreds"
	"github.com/aws/aws-sdk-go-v2/credentials/endpointcreds"
	"github.com/aws/aws-sdk-go-v2/credentials/stscreds"
	"github.com/aws/aws-sdk-go-v2/feature/ec2/imds"
	"github.com/aws/aws-sdk-go-v2/service/sts"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// Keys returns the credentials of this process. The AWS SDK takes them from the first of these
// sources that is configured:
//
//   - environment: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN.
//   - web-identity: AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN.
//   - profile: AWS_PROFILE in ~/.aws/credentials and ~/.aws/config.
//   - container: AWS_CONTAINER_CREDENTIALS_RELATIVE_URI or AWS_CONTAINER_CREDENTIALS_FULL_URI.
//
// A source that is configured but fails is an error; the next one is not tried. The environment
// variable KVD_AWS_CREDENTIALS selects one source by its name. It also accepts "instance" for the
// role of an EC2 instance. That role is used only if this variable or the credential_source of the
// profile selects it. No part of [Options] affects the source or the address at which it is asked.
//
// A file with keys must be readable only by its owner. Mounted secrets are exempt: a group-readable
// file owned by root, or a file on a read-only file system.
//
// The credentials of a role are requested on first use and refreshed before they expire. While they
// are unavailable, the requests of a [Store] fail with [kvd/lsm/tier.ErrAway].
func Keys() (*credentials.Credentials, error) {
	e, err := readEnvironment()
	if err != nil {
		return nil, err
	}
	s, err := e.findSource()
	if err != nil {
		return nil, err
	}

	fetch := s.fetch
	if s.kind == fromProfile {
		fetch = e.fetchFromProfile
	}
	if aws.IsCredentialsProvider(s.provider, awscreds.StaticCredentialsProvider{}) {
		return credentials.New(&refresher{fetch: fetch}), nil // there is no session to share
	}
	return processKeys.get(e.variables+s.kind, fetch), nil
}

// HasKeys reports whether a source of credentials is configured for [Keys]. It sends no request.
func HasKeys() bool {
	e, err := readEnvironment()
	if err == nil {
		_, err = e.findSource()
	}
	return err == nil
}

// The kinds of sources, by their names in KVD_AWS_CREDENTIALS.
const (
	fromAny         = "auto"
	fromEnvironment = "environment"
	fromWebIdentity = "web-identity"
	fromProfile     = "profile"
	fromContainer   = "container"
	fromInstance    = "instance"
)

// source is a configured source of credentials.
type source struct {
	kind     string
	profile  string // set if kind is fromProfile
	provider aws.CredentialsProvider
}

var errNoKeys = errors.New("no object store credentials found: set AWS_ACCESS_KEY_ID and " +
	"AWS_SECRET_ACCESS_KEY, or add them to ~/.aws/credentials; to use the role of an EC2 " +
	"instance, set KVD_AWS_CREDENTIALS=instance")

const needsBothKeys = "set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"

// findSource decides where credentials come from. It reads files, but sends no request.
func (e environment) findSource() (s source, err error) {
	// Keys in the environment come first in the SDK's chain too, but it would also reject a profile
	// that has no bearing on them.
	hasKeys := e.selected == fromAny && e.Credentials.HasKeys()
	switch {
	case hasKeys || e.selected == fromEnvironment:
		s = source{kind: fromEnvironment,
			provider: awscreds.StaticCredentialsProvider{Value: e.Credentials}}
		if !e.Credentials.HasKeys() {
			err = errors.New(needsBothKeys)
		}
	case e.readsProfile():
		s, err = e.resolveChain()
	default:
		s.kind = e.selected
		s.provider, err = e.selectedRole()
	}

	if err != nil && e.selected != fromAny {
		err = fmt.Errorf("KVD_AWS_CREDENTIALS=%s: %w", e.selected, err)
	}
	return s, err
}

// resolveChain lets the SDK choose the source. Where something is missing or unreadable, the SDK
// continues with the next source and at last with the instance role. A mistake would then select
// another identity, so resolveChain refuses these results.
func (e environment) resolveChain() (source, error) {
	if e.selected == fromAny && e.hasHalfOfKeys {
		return source{}, errors.New("incomplete object store credentials: " + needsBothKeys)
	}
	profile, err := e.loadProfile()
	if err != nil {
		return source{}, err
	}
	if profile.Profile == "" && e.SharedConfigProfile != "" {
		return source{}, e.missingKeys()
	}

	s, err := e.loadChain(profile)
	if err != nil || s.kind == fromWebIdentity { // it precedes the files
		return s, err
	}
	if err := e.checkReadable(); err != nil {
		return source{}, err
	}

	switch {
	case s.kind == fromProfile:
		s.profile = profile.Profile
		return s, e.checkModes(profile)
	case profile.RoleARN != "":
		return source{}, fmt.Errorf("profile %q has role_arn, so it needs one of source_profile, "+
			"web_identity_token_file and credential_source", profile.Profile)
	case s.kind == fromContainer && e.selected == fromAny:
		return s, nil
	}
	return source{}, e.missingKeys()
}

// loadChain returns the SDK's choice of a source.
func (e environment) loadChain(profile config.SharedConfig) (source, error) {
	// Plain keys need no client, so a setting for clients, such as ca_bundle, must not block them.
	isProfileFirst := e.selected == fromProfile || e.WebIdentityTokenFilePath == ""
	if isProfileFirst && profile.Credentials.HasKeys() && profile.RoleARN == "" {
		return source{kind: fromProfile,
			provider: awscreds.StaticCredentialsProvider{Value: profile.Credentials}}, nil
	}

	clients, err := e.newClients(profile)
	if err != nil {
		return source{}, err
	}
	options := append(clients.loadOptions(),
		config.WithSharedCredentialsFiles(e.credentialsFiles),
		config.WithSharedConfigFiles(e.configFiles))
	if e.selected == fromProfile { // a profile that is named here precedes all other sources
		options = append(options, config.WithSharedConfigProfile(e.profileName()))
	}
	loaded, err := config.LoadDefaultConfig(context.Background(), options...)
	if err != nil {
		return source{}, e.explainSettings(err)
	}

	s := source{kind: kindOf(loaded.Credentials), provider: clients.silence(loaded.Credentials)}
	if s.kind == fromContainer ||
		s.kind == fromProfile && lastSource(profile).CredentialSource == "EcsContainer" {
		_, err = containerEndpoint(e.EnvConfig)
	}
	return s, err
}

// kindOf returns the kind of source with which a provider of the SDK's chain begins.
func kindOf(provider aws.CredentialsProvider) string {
	chain, ok := provider.(aws.CredentialProviderSource)
	if !ok || len(chain.ProviderSources()) == 0 {
		return fromInstance // which is refused
	}

	switch chain.ProviderSources()[0] {
	case aws.CredentialSourceEnvVars:
		return fromEnvironment
	case aws.CredentialSourceEnvVarsSTSWebIDToken:
		return fromWebIdentity
	case aws.CredentialSourceHTTP:
		return fromContainer
	case aws.CredentialSourceIMDS:
		return fromInstance
	}
	return fromProfile
}

// selectedRole returns the SDK's provider for the role that KVD_AWS_CREDENTIALS selects. The
// SDK's chain cannot be told to skip the sources before it.
func (e environment) selectedRole() (aws.CredentialsProvider, error) {
	clients, err := e.newClients(config.SharedConfig{})
	if err != nil {
		return nil, err
	}

	switch e.selected {
	case fromWebIdentity:
		if e.WebIdentityTokenFilePath == "" || e.RoleARN == "" {
			return nil, errors.New("set AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN")
		}
		client := sts.NewFromConfig(clients.config(), clients.configureTokenService)
		return stscreds.NewWebIdentityRoleProvider(client, e.RoleARN,
			stscreds.IdentityTokenFile(e.WebIdentityTokenFilePath),
			func(o *stscreds.WebIdentityRoleOptions) { o.RoleSessionName = e.RoleSessionName }), nil

	case fromContainer:
		endpoint, err := containerEndpoint(e.EnvConfig)
		return endpointcreds.New(endpoint, clients.configureContainer), err
	}

	if e.EC2IMDSClientEnableState == imds.ClientDisabled {
		return nil, errors.New("unset AWS_EC2_METADATA_DISABLED")
	}
	return ec2rolecreds.New(clients.configureInstance), nil
}

// containerAgents are the addresses of the ECS agent and of the EKS Pod Identity agent.
var containerAgents = []string{"169.254.170.2", "169.254.170.23", "fd00:ec2::23"}

// containerEndpoint returns the URL of the container's credentials, however that source was
// chosen. Plain HTTP is accepted only for an agent on the same machine.
func containerEndpoint(e config.EnvConfig) (string, error) {
	endpoint := e.ContainerCredentialsEndpoint
	if e.ContainerCredentialsRelativePath != "" {
		endpoint = credentials.DefaultECSRoleEndpoint + e.ContainerCredentialsRelativePath
	}

	if u, err := url.Parse(endpoint); err == nil && isHTTPHost(u) {
		host := u.Hostname()
		ip, _ := netip.ParseAddr(host) // a name gives the zero address, which is not loopback
		isLocal := host == "localhost" || ip.IsLoopback() || slices.Contains(containerAgents, host)
		if isLocal || u.Scheme == "https" {
			return endpoint, nil
		}
	}
	return "", errors.New("set AWS_CONTAINER_CREDENTIALS_RELATIVE_URI to a path, or " +
		"AWS_CONTAINER_CREDENTIALS_FULL_URI to an https URL or to that of a local agent, " +
		"without a user or a password")
}

// fetchFromProfile reads the files again, so that the operator can rotate keys. It selects the
// profile, so that a file that has vanished does not lead to another source.
func (e environment) fetchFromProfile(ctx context.Context) (credentials.Value, error) {
	e.selected = fromProfile
	s, err := e.resolveChain()
	if err != nil {
		return credentials.Value{}, errors.New(err.Error()) // wraps nothing, like source.fetch
	}
	return s.fetch(ctx)
}

// fetch obtains new credentials. Its error names the source and contains no secret. It wraps
// nothing, so that callers cannot take a missing token file for a missing object.
func (s source) fetch(ctx context.Context) (credentials.Value, error) {
	if cache, ok := s.provider.(*aws.CredentialsCache); ok {
		cache.Invalidate() // the refresher decides when credentials are renewed
	}

	c, err := s.provider.Retrieve(ctx)
	if err == nil && !c.HasKeys() {
		err = errNoAccessKey
	}
	if err != nil {
		return credentials.Value{}, s.explainFailure(err)
	}
	return credentials.Value{AccessKeyID: c.AccessKeyID, SecretAccessKey: c.SecretAccessKey,
		SessionToken: c.SessionToken, Expiration: c.Expires,
		SignerType: credentials.SignatureV4}, nil
}
