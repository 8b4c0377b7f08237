package s3

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"sync"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// Keys returns the credentials of this process from the first of these sources that is configured:
//
//   - environment: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN.
//   - profile: AWS_PROFILE in AWS_SHARED_CREDENTIALS_FILE (~/.aws/credentials), then in
//     AWS_CONFIG_FILE (~/.aws/config).
//   - web-identity: AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN.
//   - container: AWS_CONTAINER_CREDENTIALS_RELATIVE_URI or AWS_CONTAINER_CREDENTIALS_FULL_URI.
//
// A source that is configured but fails is an error; the next one is not tried. The environment
// variable KVD_AWS_CREDENTIALS selects one source by its name. It also accepts "instance" for the
// role of an EC2 instance. That role is used only if this variable or the credential_source of the
// profile selects it.
//
// A file with keys must be readable only by its owner. Mounted secrets are exempt: a group-readable
// file owned by root, or a file on a read-only file system.
//
// The credentials of a role are requested on first use and refreshed before they expire. While they
// are unavailable, the requests of a [Store] fail with [kvd/lsm/tier.ErrAway].
func Keys() (*credentials.Credentials, error) {
	e := readEnvironment(os.Getenv)
	s, err := e.selectSource()
	if err != nil {
		return nil, err
	}
	if s.fetch != nil {
		return processKeys.get(e, s), nil
	}
	keys := credentials.New(s.local)
	_, err = keys.GetWithContext(nil) // report a bad file before the first request
	return keys, err
}

// HasKeys reports whether a source of credentials is configured for [Keys]. It sends no request.
func HasKeys() bool {
	_, err := readEnvironment(os.Getenv).selectSource()
	return err == nil
}

// IgnoresWebIdentity reports whether [Keys] uses the default profile although a web identity is
// configured. The AWS SDKs prefer the web identity, so other programs in the same environment have
// different permissions.
func IgnoresWebIdentity() bool {
	e := readEnvironment(os.Getenv)
	if e.tokenFile == "" || e.id != "" || e.profile != "" || !e.isAutomatic() {
		return false
	}
	_, err := e.profileSource()
	return err == nil
}

// environment holds the variables that configure credentials. Nothing else does: in particular, no
// part of [Options] can select a source or change the address at which it is asked.
type environment struct {
	selected string // KVD_AWS_CREDENTIALS

	id, secret, sessionToken                   string
	home, profile, credentialsFile, configFile string
	tokenFile, role                            string
	containerPath, containerURL                string
	containerTokenFile                         string
	metadataEndpoint, metadataDisabled         string
	stsEndpoint, region, caFile                string
}

func readEnvironment(get func(string) string) environment {
	return environment{
		selected:           get("KVD_AWS_CREDENTIALS"),
		id:                 get("AWS_ACCESS_KEY_ID"),
		secret:             get("AWS_SECRET_ACCESS_KEY"),
		sessionToken:       get("AWS_SESSION_TOKEN"),
		home:               get("HOME"),
		profile:            get("AWS_PROFILE"),
		credentialsFile:    get("AWS_SHARED_CREDENTIALS_FILE"),
		configFile:         get("AWS_CONFIG_FILE"),
		tokenFile:          get("AWS_WEB_IDENTITY_TOKEN_FILE"),
		role:               get("AWS_ROLE_ARN"),
		containerPath:      get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"),
		containerURL:       get("AWS_CONTAINER_CREDENTIALS_FULL_URI"),
		containerTokenFile: get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
		metadataEndpoint:   get("AWS_EC2_METADATA_SERVICE_ENDPOINT"),
		metadataDisabled:   get("AWS_EC2_METADATA_DISABLED"),
		stsEndpoint:        cmp.Or(get("AWS_ENDPOINT_URL_STS"), get("AWS_ENDPOINT_URL")),
		region:             cmp.Or(get("AWS_REGION"), get("AWS_DEFAULT_REGION")),
		caFile:             get("AWS_CA_BUNDLE"),
	}
}

// unconfiguredError means that a source is not set up, as opposed to set up wrongly.
type unconfiguredError struct {
	error
	isNotable bool // the operator may have meant to use the source
}

func unconfigured(advice string) error { return &unconfiguredError{error: errors.New(advice)} }

var errNoKeys = errors.New("no object store credentials found: set AWS_ACCESS_KEY_ID and " +
	"AWS_SECRET_ACCESS_KEY, or add them to ~/.aws/credentials; to use the role of an EC2 " +
	"instance, set KVD_AWS_CREDENTIALS=instance")

func (e environment) isAutomatic() bool { return e.selected == "" || e.selected == "auto" }

// selectSource decides where credentials come from. It reads files, but sends no request.
func (e environment) selectSource() (*source, error) {
	if e.isAutomatic() {
		return e.firstSource()
	}

	find := map[string]func() (*source, error){
		"environment": e.environmentSource, "profile": e.profileSource,
		"web-identity": e.webIdentitySource, "container": e.containerSource,
		"instance": e.instanceSource,
	}[e.selected]

	if find == nil { // the value is not quoted, because it may be a misplaced secret
		return nil, errors.New("KVD_AWS_CREDENTIALS must be auto, environment, profile, " +
			"web-identity, container or instance")
	}

	s, err := find()
	if err != nil {
		return nil, fmt.Errorf("KVD_AWS_CREDENTIALS=%s: %w", e.selected, err)
	}
	return s, nil
}

// firstSource returns the first source that is configured. The instance role is not a candidate.
func (e environment) firstSource() (*source, error) {
	failure := errNoKeys
	for _, find := range []func() (*source, error){
		e.environmentSource, e.profileSource, e.webIdentitySource, e.containerSource,
	} {
		s, err := find()
		skipped, ok := errors.AsType[*unconfiguredError](err)
		if !ok {
			return s, err
		}
		if skipped.isNotable {
			failure = skipped.error
		}
	}
	return nil, failure
}

// processKeys lets all stores of the process share their temporary credentials. A backup schedule
// opens its store for every poll, which would otherwise start a new session each time.
var processKeys keyCache

// keyCache holds the credentials of the source that was used last.
type keyCache struct {
	mu   sync.Mutex
	env  environment
	name string
	keys *credentials.Credentials
}

func (c *keyCache) get(e environment, s *source) *credentials.Credentials {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.keys == nil || c.env != e || c.name != s.name {
		c.env = e
		c.name = s.name
		c.keys = credentials.New(&refresher{source: s})
	}
	return c.keys
}
