package s3

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os/exec"
	"regexp"
	"strings"
	"syscall"

	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/smithy-go"
)

// This file turns the errors of the AWS SDK into messages without secrets. The SDK quotes the
// responses of providers, the output of credential_process, URLs, and the values of settings.

// knownCause matches the names of settings and the fixed phrases in the SDK's errors about them.
var knownCause = regexp.MustCompile(`\bAWS_[A-Z2_]+|retry_mode|defaults_mode|max_attempts|` +
	`ec2_metadata_service_endpoint_mode|account_id_endpoint_mode|disable_request_compression|` +
	`disable_clock_skew_correction|request_min_compression_size_bytes|` +
	`request_checksum_calculation|response_checksum_validation|` +
	`partial credentials|role ARN is not set|\w+ requires role_arn|only one credential type|` +
	`failed to find SSO session section|SSO but is missing required configuration|` +
	`credential_source values must be EcsContainer, Ec2InstanceMetadata, or Environment|` +
	`only loopback/ecs/eks hosts are allowed`)

// explainSettings explains why the SDK has rejected the variables or the profile.
func (e environment) explainSettings(err error) error {
	if isAbsent(err) {
		return e.missingKeys()
	}
	if errors.Is(err, config.AssumeRoleTokenProviderNotSetError{}) {
		return fmt.Errorf("profile %q needs mfa_serial, which is not supported", e.profileName())
	}
	if _, ok := errors.AsType[*url.Error](err); ok {
		return errors.New("AWS_CONTAINER_CREDENTIALS_FULL_URI is not a URL")
	}
	if _, ok := errors.AsType[config.SharedConfigAssumeRoleError](err); ok {
		return fmt.Errorf("profile %q leads to a source_profile that is missing or has no "+
			"credentials; name one that has", e.profileName())
	}
	return fmt.Errorf("correct or remove a setting in the AWS_ variables or the AWS profile %q: %s",
		e.profileName(), cmp.Or(knownCause.FindString(err.Error()), "the AWS SDK rejects it"))
}

// explainFailure explains why a source has provided no credentials.
func (s source) explainFailure(err error) error {
	var name, hint string
	switch s.kind {
	case fromWebIdentity:
		name = "web identity"
		hint = "check AWS_WEB_IDENTITY_TOKEN_FILE, AWS_ROLE_ARN and the role's trust policy"
	case fromContainer:
		name = "the container role"
		hint = "check the ECS task role or the EKS Pod Identity association"
	case fromInstance:
		name = "the instance role"
		hint = "check that the instance has a role and, in a container, that its metadata hop " +
			"limit is at least 2"
	default: // keys in the environment cannot fail
		name = fmt.Sprintf("profile %q", s.profile)
		hint = "check its role's trust policy or its credential_process, or run aws sso login"
	}
	return fmt.Errorf("cannot get credentials from %s: %s; %s", name, describe(err), hint)
}

// errorCode matches the error codes of providers, such as ExpiredTokenException.
var errorCode = regexp.MustCompile(`^[A-Za-z]{1,48}$`)

// statusError is the error for a response of a provider.
type statusError interface {
	error
	HTTPStatusCode() int
}

// describe quotes only those parts of a provider's error that are known to contain no secret.
func describe(err error) string {
	for _, own := range []error{errNoAccessKey, errRedirect} {
		if errors.Is(err, own) {
			return own.Error()
		}
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return "no response in time"
	}
	if e, ok := errors.AsType[*net.OpError](err); ok {
		return e.Error()
	}
	if e, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return e.Error()
	}
	if e, ok := errors.AsType[*exec.ExitError](err); ok {
		return "credential_process: " + e.Error()
	}

	// The status is 0 if there was no response.
	if e, ok := errors.AsType[statusError](err); ok && e.HTTPStatusCode() > http.StatusOK {
		text := fmt.Sprintf("the provider responded with HTTP status %d", e.HTTPStatusCode())
		refusal, ok := errors.AsType[smithy.APIError](err)
		if ok && errorCode.MatchString(refusal.ErrorCode()) {
			text += " (" + refusal.ErrorCode() + ")"
		}
		return text
	}

	// The SDK keeps only the text of a file's error.
	for _, cause := range []error{syscall.ENOENT, syscall.EACCES} {
		if strings.HasSuffix(err.Error(), cause.Error()) {
			return "cannot read the token file: " + cause.Error()
		}
	}
	return "a token or a response is missing, expired or invalid"
}
