package commands

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/bulk"
	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/netquic"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/wire"
)

func userAddCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "add NAME...",
		Short: "Add users and generate their tokens",
		Long: `Add one or more users. Either all of them are added, or none. Each gets a token,
which is printed once or written to --token-out. With -o raw, only the tokens are printed.

` + rightsHelp + `

To add users with different rights, use --from with one JSON object per line:

  {"name": "app", "grants": [{"prefix": "app/", "rights": "read-write"}]}`,
		Example: `  kvd user add root --admin --token-out root.token
  kvd user add app --read-write app/ --read config/
  kvd user add reports --read '' --cert-only`,
	}
	var rights rightsFlags
	var tokens newTokens
	rights.addTo(cmd)
	tokens.addFlag(cmd)
	tokens.addInputFlag(cmd)
	isCertOnly := cmd.Flags().Bool("cert-only", false,
		"generate no token; the user authenticates with a client certificate of the same name")
	from := cmd.Flags().String("from", "", "file with the users to add, or - for stdin")
	_ = cmd.MarkFlagFilename("from") // fails only for a flag that does not exist
	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, names []string) (err error) {
		var users []access.User
		for _, name := range names {
			users = append(users, access.User{Name: name, Admin: rights.isAdmin,
				Grants: rights.grants, HasToken: !*isCertOnly})
		}
		if *from != "" {
			if len(names) > 0 || !rights.isEmpty() || *isCertOnly {
				return cli.Usagef("--from cannot be combined with names, rights or --cert-only")
			}
			if users, err = loadUsers(cmd.Context(), env, *from); err != nil {
				return err
			}
		}
		return addUsers(cmd.Context(), env, users, &tokens)
	}
	return cmd
}

func loadUsers(ctx context.Context, env *cli.Env, file string) ([]access.User, error) {
	in := env.Stdin
	if file != "-" {
		f, err := cli.OpenInput(ctx, file)
		if err != nil {
			return nil, cli.Usagef("--from: %w", err)
		}
		defer f.Close()
		in = f
	}
	users, err := readUsers(in)
	if err != nil {
		return nil, cli.Usagef("--from %s: %w", file, err)
	}
	return users, nil
}

func addUsers(ctx context.Context, env *cli.Env, users []access.User, tokens *newTokens) error {
	if len(users) == 0 {
		return cli.Usagef("name at least one user, as an argument or in the file of --from")
	}
	if tokens.inputFile != "" && (len(users) > 1 || !users[0].HasToken) {
		return cli.Usagef("--token-in needs exactly one user, which must not be certificate-only")
	}
	if err := tokens.readInput(); err != nil {
		return err
	}

	change := access.Change{Do: access.AddUsers}
	for _, u := range users {
		added := access.NewUser{Name: u.Name, Admin: u.Admin, Grants: u.Grants}
		if u.HasToken {
			added.Token = tokens.generate(u.Name)
		} else {
			tokens.all = append(tokens.all, newToken{Name: u.Name})
		}
		change.Users = append(change.Users, added)
	}

	// Applying the change to an empty list of users validates it locally.
	if _, err := new(access.Policy).Apply(change); err != nil { // fail before a file is created
		return asUsageError(err)
	}

	resp, err := tokens.commit(ctx, env, change)
	if err != nil {
		return err
	}

	if u := users[0]; len(users) == 1 && !u.Admin && len(u.Grants) == 0 {
		advise(env, "The user has no rights on keys. Add them with: kvd user grant %s "+
			"--read-write PREFIX", u.Name)
	}
	adviseOfChange(env, &resp)
	return nil
}

func userRotateCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "rotate NAME",
		Short: "Replace the token of a user",
		Long: `Generate a new token for a user. The previous token stays valid for --overlap, so
that clients can switch without downtime. Any older token stops working immediately.

If a token has leaked, use --overlap 0, which also stops open connections from using it.`,
		Example: "  kvd user rotate app --token-out app.token.new\n" +
			"  kvd user rotate app --overlap 0",
		Args: cli.ExactArgs(1, "a user name"),
	}
	var tokens newTokens
	tokens.addFlag(cmd)
	tokens.addInputFlag(cmd)
	overlap := cmd.Flags().Duration("overlap", 24*time.Hour,
		"how long the previous token stays valid")
	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := tokens.readInput(); err != nil {
			return err
		}
		resp, err := tokens.commit(cmd.Context(), env, access.Change{Do: access.RotateToken,
			Name: args[0], Token: tokens.generate(args[0]), Overlap: *overlap})
		if err != nil {
			return err
		}
		if *overlap > 0 {
			advise(env, "The previous token, if there was one, stays valid for %v.", *overlap)
		}
		adviseOfChange(env, &resp)
		return nil
	}
	return cmd
}

// newTokens delivers the tokens that a command generates. Nodes receive only their hashes.
type newTokens struct {
	file      string     // --token-out
	inputFile string     // --token-in
	input     string     // the token in that file
	all       []newToken // one for each user, also if it has no token
	generated int        // how many of them have a newly generated token
}

// newToken is one line of the output of kvd user add and kvd user rotate.
type newToken struct {
	Name  string `json:"name"`
	Token string `json:"token,omitempty"`
	File  string `json:"token_file,omitempty"`
}

func (t *newTokens) addFlag(cmd *cobra.Command) {
	cmd.Flags().StringVar(&t.file, "token-out", "", "write the token to this new file, with mode "+
		"0600, instead of printing it; for several users, each line has a name and a token")
	_ = cmd.MarkFlagFilename("token-out") // fails only for a flag that does not exist
}

func (t *newTokens) addInputFlag(cmd *cobra.Command) {
	cmd.Flags().StringVar(&t.inputFile, "token-in", "", "use the token in this file instead of "+
		"generating one, so that a user has the same token in two clusters")
	_ = cmd.MarkFlagFilename("token-in") // fails only for a flag that does not exist
}

// readInput reads the file of --token-in, if there is one.
func (t *newTokens) readInput() (err error) {
	switch {
	case t.inputFile == "":
		return nil
	case t.file != "":
		return cli.Usagef("--token-in cannot be combined with --token-out")
	case access.CheckToken(t.inputFile) == nil: // the error of the read would print the token
		return cli.Usagef("--token-in takes the name of a file, not a token")
	}

	t.input, err = netquic.ReadToken(t.inputFile)
	if err == nil {
		err = access.CheckToken(t.input)
	}
	if err != nil {
		return cli.Usagef("--token-in: %w", err)
	}
	return nil
}

// generate returns the hash of a new token, or of the one that readInput has read.
func (t *newTokens) generate(user string) access.TokenHash {
	if t.input != "" {
		t.all = append(t.all, newToken{Name: user, File: t.inputFile})
		return access.HashToken(t.input)
	}
	token := access.NewToken()
	t.all = append(t.all, newToken{Name: user, Token: token})
	t.generated++
	return access.HashToken(token)
}

// commit applies the change that makes the tokens valid. The file is written first, so that a valid
// token is never lost.
func (t *newTokens) commit(ctx context.Context, env *cli.Env,
	change access.Change) (resp wire.UsersResponse, err error) {
	if err := t.writeFile(); err != nil {
		return resp, err
	}
	isApplied := false
	err = withUsers(ctx, env, func(ctx context.Context, users client.Users) (err error) {
		resp, err = users.Change(ctx, change)
		isApplied = err == nil
		return err
	})
	if isApplied { // an error from closing the connection must not make a script discard the token
		err = nil
	}
	return resp, t.deliver(env, &change, err)
}

// deliver prints the tokens after a change that has ended with err. It discards them only if the
// change was certainly not applied.
func (t *newTokens) deliver(env *cli.Env, change *access.Change, err error) error {
	if err != nil && !errors.Is(err, wire.ErrInDoubt) {
		if t.file != "" {
			err = errors.Join(err, os.Remove(t.file))
		}
		return err
	}

	if printErr := t.print(env); printErr != nil {
		return errors.Join(err, fmt.Errorf("cannot print the result (%w); replace a lost token "+
			"with kvd user rotate", printErr))
	}

	switch {
	case err != nil && change.Overlap > 0: // a rotation that keeps the previous token valid
		advise(env, "The token may have been replaced, so keep the new one. When the nodes "+
			"respond again, test it with kvd auth status. Do not repeat the command before that: "+
			"a second rotation would immediately invalidate the token that clients use now.")
	case err != nil:
		advise(env, "The change may have been applied, so keep any new token. Check with kvd "+
			"user ls, or test the token with kvd auth status.")
	case t.file == "" && t.generated > 0 && env.Output == cli.OutputTable:
		advise(env, "Store each token now; it cannot be shown again. Clients pass it with "+
			"--token-file or KVD_TOKEN.")
	}

	return err
}

func (t *newTokens) writeFile() error {
	if t.file == "" {
		return nil
	}
	if t.generated == 0 {
		return cli.Usagef("--token-out: no token is generated for a certificate-only user")
	}

	var text strings.Builder
	for _, x := range t.all {
		if len(t.all) == 1 {
			fmt.Fprintln(&text, x.Token)
		} else if x.Token != "" {
			fmt.Fprintln(&text, x.Name, x.Token)
		}
	}

	f, err := os.OpenFile(t.file, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, fs.ErrExist) {
		return cli.Usagef("--token-out: %s already exists; choose another name", t.file)
	} else if err != nil {
		return fmt.Errorf("--token-out: %w", err)
	}

	_, err = io.WriteString(f, text.String())
	if err = errors.Join(err, f.Sync(), f.Close()); err != nil {
		return fmt.Errorf("--token-out: %w", errors.Join(err, os.Remove(t.file)))
	}
	bulk.SyncDir(filepath.Dir(t.file))
	return nil
}

func (t *newTokens) print(env *cli.Env) error {
	table := env.NewTable("USER", "TOKEN")
	for _, x := range t.all {
		text := x.Token
		if t.input != "" {
			text = "read from " + display.Escape(t.inputFile)
		} else if x.Token == "" {
			text = "none; issue a certificate with: kvd cert client " + x.Name
		} else if t.file != "" {
			x.Token = ""
			x.File = t.file
			text = "written to " + display.Escape(t.file)
		}

		if env.Output != cli.OutputRaw {
			table.Add(x, x.Name, text)
		} else if x.Token != "" {
			table.Add(x, x.Token)
		}
	}

	return table.Flush()
}
