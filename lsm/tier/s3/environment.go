package s3

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"kvd/lsm/smallfile"
)

// environment is the AWS configuration of the process: its variables, and the files in which the
// SDK looks for a profile.
type environment struct {
	config.EnvConfig

	selected      string // the kind of source in KVD_AWS_CREDENTIALS
	hasHalfOfKeys bool   // the SDK ignores an access key without a secret, and the reverse
	variables     string // identifies the configuration
	invalid       error  // the SDK has rejected a variable, which matters only for roles

	// Each list has at most one file. Neither is nil, which the SDK would replace with a default.
	credentialsFiles, configFiles []string
}

func readEnvironment() (e environment, err error) {
	e.selected = cmp.Or(os.Getenv("KVD_AWS_CREDENTIALS"), fromAny)
	if !slices.Contains([]string{fromAny, fromEnvironment, fromWebIdentity, fromProfile,
		fromContainer, fromInstance}, e.selected) {
		// The value is not quoted, because it may be a misplaced secret.
		return e, errors.New("KVD_AWS_CREDENTIALS must be auto, environment, web-identity, " +
			"profile, container or instance")
	}

	// The SDK reads the keys, the profile and the file names before it can reject a variable.
	e.EnvConfig, e.invalid = config.NewEnvConfig()
	e.hasHalfOfKeys = !e.Credentials.HasKeys() &&
		os.Getenv("AWS_ACCESS_KEY_ID")+os.Getenv("AWS_SECRET_ACCESS_KEY") != ""
	e.variables = awsVariables()
	e.credentialsFiles = sharedFiles(e.SharedCredentialsFile, "credentials")
	e.configFiles = sharedFiles(e.SharedConfigFile, "config")
	return e, nil
}

// awsVariables returns the variables that can affect credentials, as one string.
func awsVariables() string {
	return strings.Join(slices.DeleteFunc(os.Environ(), func(variable string) bool {
		name, _, _ := strings.Cut(variable, "=")
		return !strings.Contains(name, "AWS_") && name != "HOME"
	}), "\x00")
}

// sharedFiles lists the file override or, without one, the file in ~/.aws. The list is empty if
// that default is absent or out of reach, as it is for many service accounts.
func sharedFiles(override, name string) []string {
	if override != "" {
		return []string{override}
	}
	home, err := os.UserHomeDir()
	path := filepath.Join(home, ".aws", name)
	if err == nil {
		_, err = os.Stat(path)
	}
	if err != nil {
		return []string{}
	}
	return []string{path}
}

func (e environment) readsProfile() bool {
	return e.selected == fromAny || e.selected == fromProfile
}

func (e environment) profileName() string { return cmp.Or(e.SharedConfigProfile, "default") }

// loadProfile returns the profile, merged from both files. It is empty if they do not have it.
func (e environment) loadProfile() (config.SharedConfig, error) {
	for _, path := range slices.Concat(e.credentialsFiles, e.configFiles) {
		text, _ := smallfile.Read(path) // checkReadable reports the error where it matters
		if err := checkSyntax(string(text)); err != nil {
			return config.SharedConfig{}, fmt.Errorf("cannot parse %s: %w", path, err)
		}
	}

	profile, err := readProfile(e.profileName(), e.credentialsFiles, e.configFiles)
	if isAbsent(err) {
		return config.SharedConfig{}, nil
	}
	if err != nil {
		return profile, e.explainSettings(err)
	}

	// When the SDK merges the files, it drops the endpoint_url of the credentials file.
	if alone, err := readProfile(e.profileName(), e.credentialsFiles, []string{}); err == nil {
		profile.BaseEndpoint = cmp.Or(alone.BaseEndpoint, profile.BaseEndpoint)
	}
	return profile, nil
}

var sectionHeader = regexp.MustCompile(`^\[[^#;]*\]\s*([#;].*)?$`)

// checkSyntax refuses the lines of an AWS file that the SDK would skip or append to another value.
// After a skipped header, a profile is missing and the previous one has its keys. The error quotes
// nothing, because any line may hold a secret.
func checkSyntax(text string) error {
	inSection := false
	for i, line := range strings.Split(text, "\n") {
		line, hasMark := strings.CutPrefix(line, "\ufeff")
		line = strings.TrimSpace(line)
		switch {
		case line == "" || line[0] == '#' || line[0] == ';':
		case hasMark || strings.Contains(line, "\x00"): // UTF-16 has zero bytes
			return errors.New("save it as UTF-8 without a byte order mark")
		case sectionHeader.MatchString(line):
			inSection = true
		case line[0] == '[' || !inSection:
			return fmt.Errorf("line %d must have the form [NAME]", i+1)
		case !strings.ContainsAny(line, "=:"):
			return fmt.Errorf("line %d must have the form NAME = VALUE", i+1)
		}
	}
	return nil
}

// lastSource returns the profile at the end of a chain of source_profile settings.
func lastSource(profile config.SharedConfig) config.SharedConfig {
	for profile.Source != nil {
		profile = *profile.Source
	}
	return profile
}

func readProfile(name string, credentialsFiles, configFiles []string) (config.SharedConfig, error) {
	return config.LoadSharedConfigProfile(context.Background(), name,
		func(o *config.LoadSharedConfigOptions) {
			o.CredentialsFiles = credentialsFiles
			o.ConfigFiles = configFiles
		})
}

// isAbsent reports whether the requested profile does not exist. It does not unwrap err, because a
// wrapped error of that type is about a source_profile.
func isAbsent(err error) bool {
	_, ok := err.(config.SharedConfigProfileNotExistError)
	return ok
}

// checkReadable refuses a file that exists but cannot be read. The SDK takes it for an empty one.
func (e environment) checkReadable() error {
	for _, path := range slices.Concat(e.credentialsFiles, e.configFiles) {
		if _, err := smallfile.Read(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// checkModes refuses files that other users can access: the credentials file if it has the profile
// or one of its source profiles, and the config file if keys come from there.
func (e environment) checkModes(profile config.SharedConfig) error {
	for p := &profile; p != nil; p = p.Source {
		var files []string
		if _, err := readProfile(p.Profile, e.credentialsFiles, []string{}); !isAbsent(err) {
			files = e.credentialsFiles
		}
		// The SDK ends the description of keys with the name of their file.
		if len(e.configFiles) > 0 && strings.HasSuffix(p.Credentials.Source, " "+e.configFiles[0]) {
			files = slices.Concat(files, e.configFiles)
		}

		for _, path := range files {
			if err := checkPrivate(path); err != nil {
				return err
			}
		}
	}
	return nil
}

// tooOpen reports whether a key file with these permissions is refused. Normally only its owner may
// have access. If root owns it, the group may read it too. If it is also on a read-only mount, all
// users may read it: Kubernetes mounts secrets that way, with mode 0644 by default, and the process
// cannot change that.
func tooOpen(perm fs.FileMode, ownedByRoot, readOnlyMount bool) bool {
	switch {
	case readOnlyMount && ownedByRoot:
		return perm&0o022 != 0
	case ownedByRoot:
		return perm&0o037 != 0
	}
	return perm&0o077 != 0
}

// missingKeys is the error for a configuration without credentials.
func (e environment) missingKeys() error {
	if err := e.checkReadable(); err != nil {
		return err
	}
	if len(e.credentialsFiles) == 0 && e.SharedConfigProfile == "" {
		return errNoKeys
	}
	path := cmp.Or(strings.Join(e.credentialsFiles, ""), "~/.aws/credentials")
	return fmt.Errorf("%s has no access key for profile %q", path, e.profileName())
}

// endpointVariable returns the endpoint that the environment names for a service, such as "S3".
func endpointVariable(service string) string {
	return cmp.Or(os.Getenv("AWS_ENDPOINT_URL_"+service), os.Getenv("AWS_ENDPOINT_URL"))
}

// profileEndpoint returns the endpoint that a profile names for a service.
func (e environment) profileEndpoint(profile config.SharedConfig, service string) string {
	if aws.ToBool(cmp.Or(e.IgnoreConfiguredEndpoints, profile.IgnoreConfiguredEndpoints)) {
		return ""
	}
	endpoint, _, _ := profile.GetServiceBaseEndpoint(context.Background(), service) // cannot fail
	return cmp.Or(endpoint, profile.BaseEndpoint)
}

// DefaultEndpoint returns the endpoint for a bucket whose user has named none: AWS_ENDPOINT_URL_S3,
// then AWS_ENDPOINT_URL, and otherwise "" for Amazon S3.
//
// It fails if only the AWS profile names another store. Other programs share and edit that profile,
// so following it could separate a database from its remote SSTables. Ignoring it would send data
// and signed requests to Amazon that are meant for the other store.
func DefaultEndpoint() (string, error) {
	if endpoint := endpointVariable("S3"); endpoint != "" {
		return endpoint, nil
	}
	e, err := readEnvironment()
	if err != nil || !e.readsProfile() {
		return "", err
	}
	profile, err := e.loadProfile()
	if err != nil {
		return "", err
	}

	endpoint := e.profileEndpoint(profile, "S3")
	at, err := url.Parse(endpoint)
	if endpoint == "" || err == nil && s3utils.IsAmazonEndpoint(*at) {
		return "", nil
	}
	if err != nil || !isHTTPHost(at) || !endsAfterHost(at) { // it might contain a secret
		endpoint = "https://HOST"
	}
	return "", fmt.Errorf("the AWS profile %q has an endpoint_url, but the object store URL has "+
		"no endpoint: add the option endpoint=%s to the URL, or endpoint=%s if the bucket is at "+
		"Amazon", profile.Profile, endpoint, amazon)
}
