package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/status"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/wire"
)

func authCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "auth",
		Short: "Enable, disable or inspect authentication",
		Long: `While authentication is enabled, every request on every port needs a user with the
right permissions; see kvd user. Only the probes and metrics of the admin listener stay open.

If all administrator tokens are lost, create a new administrator on a node's machine. The first
command is for a standalone node with the data directory DATA, and the second is for the cluster
member ID with the certificate directory DIR:

  kvd user add rescue --admin --token-file DATA/tls/operator.token
  kvd user add rescue --admin --tls DIR --cert ID`,
	}
	cli.RequireSubcommand(cmd)
	cmd.AddCommand(authEnableCommand(env), authDisableCommand(env), authStatusCommand(env),
		authResetCommand(env))
	return cmd
}

// authState is what the auth commands learn before they act.
type authState struct {
	wire.UsersResponse // the response to WhoAmI: the caller, and the number of users
	users              client.Users
	exposures          status.Exposures
}

// withAuthState connects to --addr and calls do within --timeout.
func withAuthState(ctx context.Context, env *cli.Env,
	do func(context.Context, *authState) error) error {
	ctx, cancel := env.WithTimeout(ctx)
	defer cancel()

	n, err := env.Connect(ctx)
	if err != nil {
		return err
	}

	c := env.ClusterClient(n)
	s := &authState{users: c.Users()}
	s.UsersResponse, err = s.users.WhoAmI(ctx)
	// The exposures describe how each listener of each node is protected. Only a caller with full
	// access receives them.
	if err == nil && (s.Caller.Admin || !s.Enabled) {
		s.exposures, err = status.FetchExposures(ctx, env, n)
	}
	if err == nil {
		err = do(ctx, s)
	}
	return asUsageError(errors.Join(err, c.Close(), n.Conn.Close()))
}

func authEnableCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "enable",
		Short: "Require a user for every request",
		Long: `Require a user for every request, on all nodes and ports, including open connections.
Anonymous clients, shared secrets and certificates without a user of the same name stop working.
The command lists the affected listeners.

To rule out a lockout, one user must be an administrator, and you must run this command with the
credentials of an administrator. Give the other clients their tokens first.`,
		Example: "  kvd user add root --admin --token-out root.token\n" +
			"  kvd auth enable --token-file root.token",
	}
	return authSwitchCommand(env, cmd, access.Enable)
}

func authDisableCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "disable",
		Short: "Stop enforcing users",
		Long: `Stop enforcing users. Each listener returns to the protection that its flags give it,
and every client that it accepts has full access. The command lists the listeners. The users are
kept, and apply again after kvd auth enable.`,
	}
	return authSwitchCommand(env, cmd, access.Disable)
}

// authSwitchJSON is the output of kvd auth enable and kvd auth disable.
type authSwitchJSON struct {
	Enabled bool     `json:"enabled"`
	Changed bool     `json:"changed"`
	Effects []string `json:"effects,omitempty"`
	Pending []string `json:"pending,omitempty"` // members that have not confirmed the change yet
}

// authSwitchCommand completes cmd as a command that enables or disables authentication.
func authSwitchCommand(env *cli.Env, cmd *cobra.Command, action access.Action) *cobra.Command {
	cmd.Args = cli.NoArgs
	isDryRun := cmd.Flags().Bool("dry-run", false, "list the effects without changing anything")
	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		return withAuthState(cmd.Context(), env, func(ctx context.Context, s *authState) error {
			enable := action == access.Enable
			out := authSwitchJSON{Enabled: s.Enabled}
			if enable && !s.Enabled {
				if err := s.checkNoLockout(); err != nil {
					return err
				}
			}

			if enable != s.Enabled {
				out.Effects = switchEffects(s.exposures, enable)
			}

			if !*isDryRun { // also if there seems to be nothing to do, because a node can lag
				resp, err := s.users.Change(ctx, access.Change{Do: action})
				if err != nil {
					return err
				}
				defer adviseOfPending(env, &resp)
				out.Enabled = enable
				out.Changed = enable != s.Enabled
				out.Pending = resp.Pending
			}
			return printAuthSwitch(env, &out, enable)
		})
	}

	return cmd
}

// checkNoLockout verifies that the caller will be an administrator once authentication is enabled.
func (s *authState) checkNoLockout() error {
	const nothing = "; authentication was not enabled"
	const useToken = "add --token-file FILE to this command, where FILE has the token of an " +
		"administrator; kvd user ls lists the users"
	switch {
	case s.Admins == 0:
		return &cli.UsageError{Err: errors.New("no user is an administrator" + nothing),
			Hint: "run kvd user add root --admin --token-out root.token, then add --token-file " +
				"root.token to this command"}
	case !s.Caller.Authenticated:
		return &cli.UsageError{Hint: useToken, Err: errors.New("you have not presented the " +
			"token or certificate of a user, and would be locked out" + nothing)}
	case !s.Caller.Admin:
		return &cli.UsageError{Hint: useToken,
			Err: fmt.Errorf("user %q is not an administrator"+nothing, s.Caller.Name)}
	}

	return nil
}

// switchEffects says for each listener which clients gain or lose access.
func switchEffects(exposures status.Exposures, enable bool) (lines []string) {
	nodes := map[string][]string{}
	for _, id := range exposures.IDs() {
		effects := []string{"unknown, because the listeners could not be queried"}
		if e := exposures[id]; e != nil {
			effects = nil
			for _, l := range e.Listeners {
				effects = append(effects, "--"+l.Flag+": "+switchEffect(l, enable))
			}
		}
		for _, effect := range effects {
			if nodes[effect] == nil {
				lines = append(lines, effect)
			}
			nodes[effect] = append(nodes[effect], string(id))
		}
	}

	for i, effect := range lines {
		if names := strings.Join(nodes[effect], ", "); names != "" {
			lines[i] += " (" + names + ")"
		}
	}
	return lines
}

// switchEffect describes how enabling or disabling authentication affects one listener.
func switchEffect(l status.Listener, enable bool) string {
	switch {
	case !enable && l.Admits == status.OnlyOperator:
		return "refuses all clients"
	case !enable:
		return "open to " + l.Clients()
	case l.Flag == status.AdminFlag:
		return "the web page needs a user, and profiles need an administrator; probes and " +
			"metrics stay open"
	case l.Admits == status.SharedSecret:
		return "the secret of --" + l.SecretFlag + " stops working"
	case l.Admits == status.AnyCertificate:
		return "a client certificate stops working unless a user has its name"
	case l.Admits == status.OnlyOperator:
		return "starts to accept users"
	}

	return "clients without credentials are refused"
}

func printAuthSwitch(env *cli.Env, out *authSwitchJSON, enable bool) error {
	if env.Output == cli.OutputJSON {
		return env.PrintJSON(out)
	}

	var text string
	switch state := enabledText(enable); {
	case out.Changed:
		text = "authentication is now " + state
	case out.Enabled == enable:
		text = "authentication is already " + state
	default:
		text = "nothing was changed; once authentication is " + state + ", the effects are:"
	}

	for _, effect := range out.Effects {
		text += "\n  " + display.Escape(effect)
	}
	if out.Changed && enable {
		defer advise(env, "Commands now need --token-file, KVD_TOKEN or --cert. If you lose "+
			"them, see kvd auth --help. Check the result with kvd health.")
	}
	_, err := fmt.Fprintln(env.Stdout, text)
	return err
}

func enabledText(isEnabled bool) string {
	if isEnabled {
		return "enabled"
	}
	return "disabled"
}

func authResetCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "reset NAME",
		Short: "Replace all users with one new administrator",
		Long: `Remove all users, and add the administrator NAME with a new token. Authentication
stays enabled or disabled. Use this command if a node reports that its stored users are lost or
corrupt. In that case, it needs the operator token or a node certificate; see kvd auth --help.

If you have only lost a token, use kvd user rotate or kvd user add, which keep the other users.`,
		Example: "  kvd auth reset root --token-out root.token \\\n" +
			"    --token-file DATA/tls/operator.token",
		Args: cli.ExactArgs(1, "the name of the new administrator"),
	}
	var tokens newTokens
	tokens.addFlag(cmd)
	isConfirmed := cmd.Flags().Bool("yes", false, "do not ask for confirmation")
	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := access.CheckName(args[0]); err != nil {
			return asUsageError(err)
		}
		if !*isConfirmed {
			advise(env, "This removes all users. Their tokens and certificates stop working.")
			if err := env.Confirm(); err != nil {
				return err
			}
		}
		admin := access.NewUser{Name: args[0], Admin: true, Token: tokens.generate(args[0])}
		resp, err := tokens.commit(cmd.Context(), env,
			access.Change{Do: access.Reset, Users: []access.NewUser{admin}})
		if err == nil {
			adviseOfChange(env, &resp)
		}
		return err
	}
	return cmd
}

// authStatusJSON is the output of kvd auth status.
type authStatusJSON struct {
	Enabled bool `json:"enabled"`
	Caller  struct {
		Name          string      `json:"name,omitempty"`
		Authenticated bool        `json:"authenticated"`
		Admin         bool        `json:"admin"`
		Grants        []grantJSON `json:"grants"`
	} `json:"caller"`
	// The remaining fields are for callers with full access.
	Users   *int            `json:"users,omitempty"`
	Admins  *int            `json:"admins,omitempty"`
	Notices []status.Notice `json:"notices,omitempty"`
}

func authStatusCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show whether authentication is enabled, and who you are",
		Long: `Show whether authentication is enabled, and which user and rights your credentials
prove. This also works before kvd auth enable, so you can test a token or certificate in advance.
Administrators also see the number of users and any notices about unprotected listeners.`,
		Args: cli.NoArgs,
	}
	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		return withAuthState(cmd.Context(), env, func(_ context.Context, s *authState) error {
			return printAuthStatus(env, s)
		})
	}
	return cmd
}

func printAuthStatus(env *cli.Env, s *authState) error {
	caller := s.Caller
	out := authStatusJSON{Enabled: s.Enabled, Notices: s.exposures.Notices()}
	out.Caller.Name = caller.Name
	out.Caller.Authenticated = caller.Authenticated
	out.Caller.Admin = caller.Admin
	out.Caller.Grants = makeGrantsJSON(caller.Grants)
	if caller.Admin || !s.Enabled {
		out.Users = &s.Count
		out.Admins = &s.Admins
	}
	if env.Output == cli.OutputJSON {
		return env.PrintJSON(out)
	}

	t := env.NewTable("NODE", env.Client.Addr)
	t.Add(nil, "authentication", enabledText(s.Enabled))
	if caller.Authenticated {
		t.Add(nil, "caller", display.Escape(caller.Name))
		t.Add(nil, "rights", describeRights(caller.Admin, caller.Grants))
	} else {
		t.Add(nil, "caller", display.Escape(cmp.Or(caller.Name, "anonymous"))+
			" (no valid token or certificate of a user)")
	}

	if out.Users != nil {
		t.Add(nil, "users", fmt.Sprintf("%s, including %s", display.Count(int64(s.Count)),
			display.Plural(s.Admins, "administrator")))
	}
	for _, n := range out.Notices {
		t.Add(nil, "notice", display.Escape(n.String()))
	}
	return t.Flush()
}
