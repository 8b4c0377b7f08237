package s3

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"gopkg.in/ini.v1"
)

// This file finds the credentials of an AWS profile, which is one of the sources of [Keys]. A
// profile has keys, a command that prints them (credential_process), a login to IAM Identity Center
// (sso_role_name), or a role to assume (role_arn). A role needs other credentials in turn, which
// may come from another profile (source_profile), so profiles can form a chain.
//
// Simple profiles in the credentials file are left to keyFile (keyfile.go), so that they keep the
// behavior of earlier releases. resolveProfile handles all others.

// profile is a section of the AWS credentials file or config file. The zero value is a profile that
// does not exist.
type profile struct {
	path    string
	section *ini.Section
}

// comment matches the comment at the end of a value. As in the AWS SDKs, it begins only after white
// space, because secrets may contain "#" and ";".
var comment = regexp.MustCompile(`[ \t]+[#;].*|^[#;]([ \t].*)?$`)

// unquote removes one pair of quotes around s.
func unquote(s string) string {
	n := len(s)
	if n < 2 {
		return s
	}
	isQuote := s[0] == '"' || s[0] == '\''
	if isQuote && s[0] == s[n-1] {
		return s[1 : n-1]
	}
	return s
}

// get returns a setting without the quotes around it.
func (p profile) get(key string) string { return unquote(p.verbatim(key)) }

// verbatim returns a setting as it is written. It avoids Section.Key, with which the profile "a.b"
// would inherit the settings of "a", including its role and its credential_source.
func (p profile) verbatim(key string) string {
	if p.section == nil {
		return ""
	}
	return comment.ReplaceAllString(p.section.KeysHash()[key], "")
}

// inheritedKeys returns the keys of a profile in the credentials file. For compatibility, the
// profile "a.b" inherits them from "a" there.
func (p profile) inheritedKeys() credentials.Value {
	get := func(key string) string {
		if p.section == nil || !p.section.HasKey(key) {
			return ""
		}
		return unquote(comment.ReplaceAllString(p.section.Key(key).String(), ""))
	}
	return credentials.Value{AccessKeyID: get("aws_access_key_id"),
		SecretAccessKey: get("aws_secret_access_key"), SessionToken: get("aws_session_token"),
		SignerType: credentials.SignatureV4}
}

// suitsKeyFile reports whether [keyFile] finds credentials in this profile of the credentials file.
// keyFile cannot run a credential_process that has no arguments or has quotes, so processFetch runs
// those with a shell. Other commands are left to keyFile, because a shell would interpret their
// arguments differently than released versions do.
func (p profile) suitsKeyFile() bool {
	command := p.get("credential_process")
	isPlainCommand := len(strings.Fields(command)) > 1 && !strings.ContainsAny(command, `"'`)
	return p.hasKeys() || p.inheritedKeys().AccessKeyID != "" || p.get("sso_role_name") != "" ||
		isPlainCommand
}

func (p profile) hasKeys() bool {
	return p.get("aws_access_key_id") != "" || p.get("aws_secret_access_key") != ""
}

// assumesRole reports whether the profile names a role and a way to assume it. For compatibility,
// a profile in the credentials file that names a role, but no way to assume it, provides its own
// keys instead.
func (p profile) assumesRole() bool {
	return p.get("role_arn") != "" && cmp.Or(p.get("source_profile"), p.get("credential_source"),
		p.get("web_identity_token_file")) != ""
}

// hasCredentials reports whether the profile provides credentials without assuming a role.
func (p profile) hasCredentials() bool {
	return p.hasKeys() || p.get("credential_process") != "" || p.get("sso_role_name") != ""
}

// sharedFile returns the path of a file in ~/.aws, unless override names another one. The path is
// empty if the default file is absent or inaccessible, as it is for many service accounts.
func (e environment) sharedFile(override, name string) string {
	if override != "" || e.home == "" {
		return override
	}
	path := filepath.Join(e.home, ".aws", name)
	if _, err := os.Stat(path); err != nil {
		return ""
	}
	return path
}

// readProfile reads a profile from a file, if path is not empty. As in the AWS SDKs, a file that
// does not exist has no profiles.
func readProfile(path, name string) (profile, error) {
	if path == "" {
		return profile{}, nil
	}

	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return profile{path: path}, nil
	}
	if err != nil {
		return profile{}, err
	}

	file, err := ini.LoadSources(
		ini.LoadOptions{IgnoreInlineComment: true, PreserveSurroundedQuote: true}, text)
	if err != nil { // omit err, because it quotes a line of the file
		return profile{}, safef("cannot parse %s as an INI file", path)
	}

	section, err := file.GetSection(name)
	if err != nil {
		section, _ = file.GetSection("profile " + name) // nil if there is none
	}
	return profile{path, section}, nil
}

// findProfile returns the profile from the credentials file if it provides credentials or a role
// there, and otherwise from the config file.
func (e environment) findProfile(name string) (p profile, isInCredentialsFile bool, err error) {
	p, err = readProfile(e.sharedFile(e.credentialsFile, "credentials"), name)
	if err != nil {
		return p, true, err
	}
	if p.suitsKeyFile() || p.hasCredentials() || p.get("role_arn") != "" {
		return p, true, checkPrivate(p.path)
	}

	inConfig, err := readProfile(e.sharedFile(e.configFile, "config"), name)
	if err == nil && inConfig.section == nil {
		return profile{cmp.Or(p.path, inConfig.path), p.section}, false, nil
	}
	return inConfig, false, err
}

// profileSource returns the source for AWS_PROFILE, or for the default profile.
func (e environment) profileSource() (*source, error) {
	name := cmp.Or(e.profile, "default")
	p, isInCredentialsFile, err := e.findProfile(name)
	switch {
	case err != nil:
		return nil, err

	case isInCredentialsFile && p.suitsKeyFile() && !p.assumesRole():
		return &source{local: &keyFile{path: p.path, profile: name}}, nil

	case p.hasCredentials() || p.get("role_arn") != "":
		// Report a misconfigured profile now, rather than at the first request.
		if _, err := e.resolveProfile(name, nil); err != nil {
			return nil, err
		}
		// The files are read for every refresh, so that the operator can rotate keys.
		fetch := func(ctx context.Context) (credentials.Value, error) {
			s, err := e.resolveProfile(name, nil)
			if err != nil {
				return credentials.Value{}, safeError(err.Error())
			}
			return s.retrieve(ctx)
		}
		return &source{name: fmt.Sprintf("profile %q", name), fetch: fetch}, nil
	}

	// The profile has no credentials. An unconfiguredError lets Keys try the next source. It is
	// marked as notable if a credentials file exists, because the operator may have meant to use
	// it.
	missing := noAccessKey(cmp.Or(p.path, "~/.aws/credentials"), name)
	if e.profile != "" && p.section == nil { // a misspelled name must not select another identity
		return nil, missing
	}
	return nil, &unconfiguredError{missing, e.sharedFile(e.credentialsFile, "credentials") != ""}
}

// resolveProfile returns the source that a profile describes. chain lists the profiles that led to
// this one through source_profile. Its errors contain no secret.
func (e environment) resolveProfile(name string, chain []string) (*source, error) {
	p, _, err := e.findProfile(name)
	switch {
	case err != nil:
		return nil, err
	case p.get("role_arn") != "" && (len(chain) == 0 || !p.hasKeys()):
		// A source profile that has keys provides them, even if it also names a role.
		if slices.Contains(chain, name) {
			return nil, fmt.Errorf("the source_profile settings of profile %q form a cycle", name)
		}
		return e.roleSource(p, append(chain, name))
	case p.get("aws_access_key_id") != "" && p.get("aws_secret_access_key") != "":
		return &source{local: &credentials.Static{Value: credentials.Value{
			AccessKeyID:     p.get("aws_access_key_id"),
			SecretAccessKey: p.get("aws_secret_access_key"),
			SessionToken:    p.get("aws_session_token"),
			SignerType:      credentials.SignatureV4}}}, checkPrivate(p.path)
	case p.hasKeys(), !p.hasCredentials():
		return nil, noAccessKey(cmp.Or(p.path, "~/.aws/credentials"), name)
	case p.get("sso_role_name") != "":
		sso := &credentials.FileAWSCredentials{Filename: p.path, Profile: name}
		return &source{name: "IAM Identity Center", hint: "run aws sso login",
			fetch: func(ctx context.Context) (credentials.Value, error) {
				return e.runProvider(ctx, sso, viaProxy)
			}}, nil
	}

	return &source{name: "credential_process", hint: "run the command yourself to see its output",
		fetch: processFetch(p.verbatim("credential_process"))}, nil
}

// roleSource returns the source for a profile with role_arn. The profile's name is last in chain.
func (e environment) roleSource(p profile, chain []string) (*source, error) {
	role := p.get("role_arn")
	name := chain[len(chain)-1]
	e.region = cmp.Or(e.region, p.get("region"))
	endpoint, err := e.sts()
	if err != nil {
		return nil, err
	}

	seconds, err := strconv.Atoi(cmp.Or(p.get("duration_seconds"), "3600"))
	switch {
	case err != nil:
		return nil, fmt.Errorf("duration_seconds of profile %q must be a number", name)
	case p.get("mfa_serial") != "":
		return nil, fmt.Errorf("profile %q has mfa_serial, which is not supported", name)
	}

	s := &source{name: "the role " + role, hint: "check the role's trust policy"}
	if file := p.get("web_identity_token_file"); file != "" {
		web := &credentials.STSWebIdentity{STSEndpoint: endpoint, RoleARN: role,
			GetWebIDTokenExpiry: func() (*credentials.WebIdentityToken, error) {
				token, err := os.ReadFile(file)
				return &credentials.WebIdentityToken{Token: strings.TrimSpace(string(token)),
					Expiry: seconds}, err
			}}
		s.fetch = func(ctx context.Context) (credentials.Value, error) {
			return e.runProvider(ctx, web, viaProxy)
		}
		return s, nil
	}

	caller, err := e.callerSource(p, chain)
	if err != nil {
		return nil, err
	}

	s.fetch = func(ctx context.Context) (credentials.Value, error) {
		v, err := caller.retrieve(ctx)
		if err != nil {
			return v, err
		}
		return e.runProvider(ctx, &credentials.STSAssumeRole{STSEndpoint: endpoint,
			Options: credentials.STSAssumeRoleOptions{AccessKey: v.AccessKeyID,
				SecretKey: v.SecretAccessKey, SessionToken: v.SessionToken,
				Location: cmp.Or(e.region, "us-east-1"), RoleARN: role, DurationSeconds: seconds,
				RoleSessionName: cmp.Or(p.get("role_session_name"), "kvd"),
				ExternalID:      p.get("external_id")}}, viaProxy)
	}

	return s, nil
}

// callerSource returns the source of the credentials with which a profile assumes its role.
func (e environment) callerSource(p profile, chain []string) (*source, error) {
	from := p.get("source_profile")
	find := map[string]func() (*source, error){"Environment": e.environmentSource,
		"EcsContainer": e.containerSource, "Ec2InstanceMetadata": e.instanceSource,
	}[p.get("credential_source")]
	name := chain[len(chain)-1]
	switch {
	case from != "" && p.get("credential_source") == "":
		return e.resolveProfile(from, chain)
	case from != "" || find == nil:
		return nil, fmt.Errorf("profile %q has role_arn, so it needs one of source_profile, "+
			"web_identity_token_file and credential_source (Environment, EcsContainer or "+
			"Ec2InstanceMetadata)", name)
	}

	s, err := find()
	if err != nil { // not wrapped: the profile is configured, even if its source is not
		return nil, fmt.Errorf("credential_source of profile %q: %v", name, err)
	}
	return s, nil
}

// processFetch runs the command of credential_process. minio-go can do that too, but without a
// timeout and without quoted arguments.
func processFetch(command string) fetchFunc {
	return func(ctx context.Context) (credentials.Value, error) {
		cmd := exec.CommandContext(ctx, "/bin/sh", "-c", command)
		cmd.WaitDelay = time.Second // a child of the shell may keep the output open
		out, err := cmd.Output()
		if err != nil {
			return credentials.Value{}, cmp.Or(ctx.Err(), err)
		}

		var r struct {
			Version                                    int
			AccessKeyID, SecretAccessKey, SessionToken string
			Expiration                                 time.Time
		}

		if json.Unmarshal(out, &r) != nil || r.Version != 1 {
			return credentials.Value{}, safef("the output is not a JSON object with Version 1")
		}

		return credentials.Value{AccessKeyID: r.AccessKeyID, SecretAccessKey: r.SecretAccessKey,
			SessionToken: r.SessionToken, Expiration: r.Expiration,
			SignerType: credentials.SignatureV4}, nil
	}
}
