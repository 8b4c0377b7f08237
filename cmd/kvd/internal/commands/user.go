package commands

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/lsm"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/wire"
)

func userCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "user",
		Short: "Manage users, their rights and their tokens",
		Long: `A user has read or write rights on key prefixes, and may be an administrator. It
authenticates with a generated token, or with a client certificate that has the user's name. The
same users apply to the native protocol, HTTP, Redis, memcached and the admin listener.

Users are not enforced until you run kvd auth enable. After that, these commands need an
administrator.`,
		Example: `  kvd user add root --admin --token-out root.token
  kvd user add app --read-write app/ --token-out app.token
  kvd auth enable --token-file root.token`,
	}
	cli.RequireSubcommand(cmd)
	cmd.AddCommand(userAddCommand(env), userListCommand(env), userGrantCommand(env),
		userRevokeCommand(env), userRemoveCommand(env), userRotateCommand(env))
	return cmd
}

// withUsers connects to --addr and calls do within --timeout.
func withUsers(ctx context.Context, env *cli.Env,
	do func(context.Context, client.Users) error) error {
	ctx, cancel := env.WithTimeout(ctx)
	defer cancel()
	return asUsageError(env.WithAnyNode(ctx, nil, func(c cli.Client) error {
		return do(ctx, c.Users())
	}))
}

// asUsageError gives a rejected change of users the exit code of a usage error.
func asUsageError(err error) error {
	if _, ok := errors.AsType[*access.ChangeError](err); ok {
		return &cli.UsageError{Err: err}
	}
	return err
}

// advise prints a remark to stderr, so that stdout contains only the result.
func advise(env *cli.Env, format string, args ...any) {
	fmt.Fprintf(env.Stderr, format+"\n", args...)
}

// adviseOfChange warns if a change of users has no effect yet, because some members have not
// confirmed it or because authentication is disabled.
func adviseOfChange(env *cli.Env, resp *wire.UsersResponse) {
	adviseOfPending(env, resp)
	if !resp.Enabled {
		advise(env, "Users are not enforced until you run kvd auth enable.")
	}
}

// adviseOfPending warns about the members that have not confirmed a change of users.
func adviseOfPending(env *cli.Env, resp *wire.UsersResponse) {
	if len(resp.Pending) > 0 {
		advise(env, "Warning: the change is stored, but has not been confirmed by %s. A node "+
			"applies it as soon as it reaches another member, and may still complete earlier "+
			"writes; repeat the command, or check with kvd health.",
			display.Escape(strings.Join(resp.Pending, ", ")))
	}
}

func userListCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ls [NAME]",
		Short: "List the users and their rights",
		Long: `List all users, or only the user NAME. Tokens cannot be shown, because nodes store
only their hashes. The output of -o json is valid input for kvd user add --from.`,
		Args: func(cmd *cobra.Command, args []string) error {
			return cli.ExactArgs(min(len(args), 1), "at most one user name")(cmd, args)
		},
	}

	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return withUsers(cmd.Context(), env, func(ctx context.Context, users client.Users) error {
			if len(args) == 0 {
				resp, err := users.List(ctx)
				if err != nil {
					return err
				}
				defer adviseOfChange(env, &resp)
				return printUsers(env, resp.Users...)
			}

			u, err := users.Get(ctx, args[0])
			if errors.Is(err, lsm.ErrNotFound) {
				return &cli.UsageError{Err: fmt.Errorf("user %q does not exist", args[0]),
					Hint: "list the users with: kvd user ls"}
			}
			if err != nil {
				return err
			}
			return printUsers(env, u)
		})
	}

	return cmd
}

func printUsers(env *cli.Env, users ...access.User) error {
	t := env.NewTable("USER", "RIGHTS", "TOKEN")
	for _, u := range users {
		j := makeUserJSON(&u)
		token := "yes"
		switch {
		case !u.HasToken:
			token = "no (certificate only)"
		case u.PreviousTokenExpires.After(time.Now()):
			j.PreviousTokenExpires = u.PreviousTokenExpires
			token += "; the previous one expires at " + u.PreviousTokenExpires.Format(time.RFC3339)
		}
		t.Add(j, u.Name, describeRights(u.Admin, u.Grants), token)
	}
	return t.Flush()
}

func userGrantCommand(env *cli.Env) *cobra.Command {
	return userRightsCommand(env, access.GrantRights, &cobra.Command{
		Use:     "grant NAME",
		Short:   "Give a user more rights",
		Long:    "Add rights to a user, and print the resulting rights.\n\n" + rightsHelp,
		Example: "  kvd user grant app --read config/\n  kvd user grant alice --admin",
	})
}

func userRevokeCommand(env *cli.Env) *cobra.Command {
	return userRightsCommand(env, access.RevokeRights, &cobra.Command{
		Use:   "revoke NAME",
		Short: "Remove rights from a user",
		Long: `Remove rights from a user, and print the remaining rights. The change also applies
to open connections. Each prefix must be given exactly as it was granted. Rights add up, so a grant
on a shorter prefix still covers the keys.`,
		Example: "  kvd user revoke app --write app/\n  kvd user revoke alice --admin",
	})
}

// userRightsCommand completes cmd as a command that grants or revokes rights.
func userRightsCommand(env *cli.Env, action access.Action, cmd *cobra.Command) *cobra.Command {
	var rights rightsFlags
	rights.addTo(cmd)
	env.AddClientFlags(cmd)
	cmd.Args = cli.ExactArgs(1, "a user name")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if rights.isEmpty() {
			return cli.Usagef("name the rights with --read, --write, --read-write or --admin")
		}

		return withUsers(cmd.Context(), env, func(ctx context.Context, users client.Users) error {
			resp, err := users.Change(ctx, access.Change{Do: action, Name: args[0],
				Admin: rights.isAdmin, Grants: rights.grants})
			if err != nil {
				return err
			}
			defer adviseOfChange(env, &resp)
			u, err := users.Get(ctx, args[0])
			if err != nil { // for example, the caller has revoked its own administrator role
				advise(env, "The rights were changed, but cannot be shown: %v", err)
				return nil
			}
			return printUsers(env, u)
		})
	}

	return cmd
}

func userRemoveCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "rm NAME",
		Short: "Remove a user",
		Long: `Remove a user. Its tokens and certificates stop working, also on open connections.
Its keys are not deleted. The last administrator cannot be removed while authentication is enabled.

If you add a user with the same name later, certificates with that name work again.`,
		Args: cli.ExactArgs(1, "a user name"),
	}
	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return withUsers(cmd.Context(), env, func(ctx context.Context, users client.Users) error {
			resp, err := users.Change(ctx, access.Change{Do: access.RemoveUser, Name: args[0]})
			if err != nil {
				return err
			}
			defer adviseOfChange(env, &resp)
			if env.Output == cli.OutputJSON {
				return env.PrintJSON(map[string]any{"name": args[0], "removed": true})
			}
			_, err = fmt.Fprintln(env.Stdout, "removed the user", args[0])
			return err
		})
	}
	return cmd
}
