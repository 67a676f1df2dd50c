package snapshot

import (
	"regexp"
	"strconv"
)

var (
	namePattern     = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)
	endpointPattern = regexp.MustCompile(`^[!-.0-~]+:\+?([0-9]+)$`)
)

// NameRule describes a valid name, for error messages.
const NameRule = "1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"

// ValidName reports whether a ring, node or zone may have this name.
func ValidName(name string) bool { return namePattern.MatchString(name) }

// ValidEndpoint reports whether endpoint is host:port, with a port from 1 to 65535.
func ValidEndpoint(endpoint string) bool {
	if len(endpoint) > 255 {
		return false
	}
	match := endpointPattern.FindStringSubmatch(endpoint)
	if match == nil {
		return false
	}
	port, err := strconv.ParseUint(match[1], 10, 16)
	return err == nil && port > 0
}
