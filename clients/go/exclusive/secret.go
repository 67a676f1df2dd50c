package exclusive

import (
	"crypto/subtle"
	"os"
	"strings"
)

const headerSecret = "Annulus-Hook-Secret"

const secretRefusal = "the hook secret is missing or wrong; give the sidecars and the services the same ANNULUS_HOOK_SECRET"

// secrets are those of which a hook needs one. Without any, the hooks are open.
type secrets []string

func secretsFromEnvironment() (required secrets) {
	if os.Getenv("ANNULUS_HOOK_SECRET_OPTIONAL") == "1" {
		return nil
	}
	for secret := range strings.SplitSeq(os.Getenv("ANNULUS_HOOK_SECRET"), ",") {
		if secret = strings.TrimSpace(secret); secret != "" {
			required = append(required, secret)
		}
	}
	return required
}

func (s secrets) accept(sent string) bool {
	for _, secret := range s {
		if subtle.ConstantTimeCompare([]byte(secret), []byte(sent)) == 1 {
			return true
		}
	}
	return len(s) == 0
}
