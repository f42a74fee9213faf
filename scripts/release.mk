# Installing and packaging, beyond `make install`. See docs/how-to/install.md and scripts/README.md.
#
#   make prepare            build what `make install` would, without disturbing the installed version
#   make install-prepared   install that build, which takes seconds
#   make uninstall          remove what `make install` installed
#   make deb                build a Debian package in dist/; WHEEL_FILE=… packages a wheel that is already built
#   make release            build the source archive, wheel, Debian package and image in dist/ (PRIVATE_DOCKER=1 needs no daemon)

.PHONY: prepare install-prepared uninstall deb release

# These variables are documented at the top of deploy/install.sh.
export DESTDIR PREFIX UNITDIR SYSUSERSDIR TMPFILESDIR

prepare install-prepared:
	PYTHON="$(PYTHON)" deploy/install.sh $@

uninstall:
	deploy/install.sh uninstall

deb:
	@deploy/debian/build.sh

release:
	@PYTHON="$(PYTHON)" scripts/release.sh
