package s3

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// This file defines the sources of credentials that [Keys] lists, except for profiles
// (keyprofile.go). Each method checks the environment and returns a source, without sending a
// request. It returns an unconfiguredError if its variables are not set, so that Keys tries the
// next source.

// source is a configured source of credentials. Either local or fetch is set.
type source struct {
	local credentials.Provider // keys in the environment or in the credentials file

	fetch      fetchFunc
	name, hint string // for the errors of fetch
}

// fetchFunc obtains new credentials. Its error may contain secrets; see [source.retrieve].
type fetchFunc func(context.Context) (credentials.Value, error)

// retrieve obtains complete credentials. Its error names the source and contains no secret. It
// wraps nothing, so that callers cannot take a missing token file for a missing object.
func (s *source) retrieve(ctx context.Context) (v credentials.Value, err error) {
	if s.local != nil {
		return s.local.RetrieveWithCredContext(nil)
	}

	v, err = s.fetch(ctx)
	if err == nil && (v.AccessKeyID == "" || v.SecretAccessKey == "") {
		err = safef("the response contains no access key")
	}
	if err == nil {
		return v, nil
	}

	text := fmt.Sprintf("cannot get credentials from %s: %s", s.name, describe(err))
	if s.hint != "" {
		text += "; " + s.hint
	}
	return credentials.Value{}, safeError(text)
}

func (e environment) environmentSource() (*source, error) {
	const advice = "set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
	switch {
	case e.id == "" && e.secret == "":
		return nil, unconfigured(advice)
	case e.id == "" || e.secret == "":
		return nil, errors.New("incomplete object store credentials: " + advice)
	}
	return &source{local: &credentials.Static{Value: credentials.Value{AccessKeyID: e.id,
		SecretAccessKey: e.secret, SessionToken: e.sessionToken,
		SignerType: credentials.SignatureV4}}}, nil
}

// The next three sources use credentials.IAM, which chooses among them by itself and falls back to
// the instance metadata service. Each source prevents that: it always sets the endpoint and the
// field that selects its branch, and refuses the environment variables of earlier branches.

func (e environment) webIdentitySource() (*source, error) {
	if e.tokenFile == "" {
		return nil, unconfigured("set AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN")
	}
	endpoint, err := e.sts()
	if err != nil {
		return nil, err
	}
	if e.role == "" && e.stsEndpoint == "" { // other token services, such as MinIO's, need no role
		return nil, errors.New("AWS_WEB_IDENTITY_TOKEN_FILE is set, so set AWS_ROLE_ARN too")
	}
	iam := credentials.IAM{Endpoint: endpoint}
	iam.EKSIdentity.TokenFile = e.tokenFile
	iam.EKSIdentity.RoleARN = e.role
	return &source{name: "web identity", fetch: e.iamFetch(iam, viaProxy),
		hint: "check AWS_WEB_IDENTITY_TOKEN_FILE, AWS_ROLE_ARN and the role's trust policy"}, nil
}

func (e environment) containerSource() (*source, error) {
	endpoint, err := e.containerEndpoint()
	if err != nil {
		return nil, err
	}
	if e.tokenFile != "" {
		return nil, errors.New("to use the container role, unset AWS_WEB_IDENTITY_TOKEN_FILE")
	}

	iam := credentials.IAM{Endpoint: endpoint}
	iam.Container.CredentialsFullURI = endpoint
	fetch := func(ctx context.Context) (credentials.Value, error) {
		provider := iam
		// minio-go reads the token file only for a full URI. With a relative one, the agent may not
		// need a token, so a file that cannot be read is not an error.
		if token, err := os.ReadFile(e.containerTokenFile); err == nil {
			provider.Container.AuthorizationToken = strings.TrimSpace(string(token))
		}
		return e.runProvider(ctx, &provider, direct)
	}
	return &source{name: "the container role", fetch: fetch,
		hint: "check the ECS task role or the EKS Pod Identity association"}, nil
}

func (e environment) instanceSource() (*source, error) {
	endpoint := strings.TrimSuffix(
		cmp.Or(e.metadataEndpoint, credentials.DefaultIAMRoleEndpoint), "/")
	switch {
	case strings.EqualFold(e.metadataDisabled, "true"):
		return nil, errors.New("to use the instance role, unset AWS_EC2_METADATA_DISABLED")
	case e.tokenFile != "" || e.containerPath != "" || e.containerURL != "":
		return nil, errors.New("to use the instance role, unset AWS_WEB_IDENTITY_TOKEN_FILE, " +
			"AWS_CONTAINER_CREDENTIALS_RELATIVE_URI and AWS_CONTAINER_CREDENTIALS_FULL_URI")
	case parseEndpoint(endpoint) == nil:
		return nil, errors.New("AWS_EC2_METADATA_SERVICE_ENDPOINT must be http://HOST[:PORT]")
	}
	return &source{name: "the instance role",
		fetch: e.iamFetch(credentials.IAM{Endpoint: endpoint}, direct),
		hint: "check that the instance has a role and, in a container, that its metadata hop " +
			"limit is at least 2"}, nil
}

func (e environment) iamFetch(iam credentials.IAM, r route) fetchFunc {
	return func(ctx context.Context) (credentials.Value, error) {
		// Pass a copy, because the provider records the expiry in itself.
		return e.runProvider(ctx, new(iam), r)
	}
}

// containerAgents are the addresses of the ECS agent and of the EKS Pod Identity agent.
var containerAgents = []string{"169.254.170.2", "169.254.170.23", "fd00:ec2::23"}

// containerEndpoint returns the URL of the container's credentials. As in the AWS SDKs, plain HTTP
// is accepted only for an agent on the same machine.
func (e environment) containerEndpoint() (string, error) {
	switch {
	case strings.HasPrefix(e.containerPath, "/"):
		return credentials.DefaultECSRoleEndpoint + e.containerPath, nil
	case e.containerPath != "":
		return "", errors.New("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI must start with a slash")
	case e.containerURL == "":
		return "", unconfigured("set AWS_CONTAINER_CREDENTIALS_RELATIVE_URI or " +
			"AWS_CONTAINER_CREDENTIALS_FULL_URI")
	}

	if u := parseEndpoint(e.containerURL); u != nil {
		host := u.Hostname()
		ip, _ := netip.ParseAddr(host) // a name gives the zero address, which is not loopback
		if u.Scheme == "https" || host == "localhost" || ip.IsLoopback() ||
			slices.Contains(containerAgents, host) {
			return e.containerURL, nil
		}
	}
	return "", errors.New("AWS_CONTAINER_CREDENTIALS_FULL_URI must be an https URL, or an http " +
		"URL with a loopback address or the address of the ECS or EKS agent")
}

// sts returns the endpoint of the security token service. It is never empty, because minio-go would
// then send the request to the object store, whose endpoint a client may have chosen.
func (e environment) sts() (string, error) {
	switch {
	case e.stsEndpoint != "" && parseEndpoint(e.stsEndpoint) == nil:
		return "", errors.New("the endpoint of the token service (AWS_ENDPOINT_URL_STS or " +
			"AWS_ENDPOINT_URL) must be https://HOST or http://HOST:PORT")
	case e.stsEndpoint != "":
		return e.stsEndpoint, nil
	case e.region == "":
		return credentials.DefaultSTSRoleEndpoint, nil
	case strings.HasPrefix(e.region, "cn-"):
		return "https://sts." + e.region + ".amazonaws.com.cn", nil
	}
	return "https://sts." + e.region + ".amazonaws.com", nil
}

// parseEndpoint returns nil unless s is an HTTP or HTTPS URL without a user.
func parseEndpoint(s string) *url.URL {
	u, err := url.Parse(s)
	if err != nil || !isHTTPHost(u) {
		return nil
	}
	return u
}

// isHTTPHost reports whether u is an HTTP or HTTPS URL with a host and without a user.
func isHTTPHost(u *url.URL) bool {
	isHTTP := u.Scheme == "http" || u.Scheme == "https"
	return isHTTP && u.Host != "" && u.User == nil
}
