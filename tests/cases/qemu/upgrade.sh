# A member of 0.6.0 installs the new .deb, and later removes it without leaving.
# shellcheck shell=bash source=/dev/null disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.
source "$cases/qemu/guest.bash"

# Today's package, with the program, the scripts and the unit of 0.6.0.
make_old_deb() {
    local script
    dpkg-deb --raw-extract "$DEB" old
    cp "$RELEASED" old/usr/bin/potluck
    for script in postinst prerm postrm; do
        released_file fe4cb9a "deploy/debian/$script" >"old/DEBIAN/$script"
    done
    released_file fe4cb9a deploy/systemd/potluck-node.service | sed s,/usr/local/,/usr/, \
        >old/usr/lib/systemd/system/potluck-node.service
    sed -i 's/^Version: .*/Version: 0.6.0-1/' old/DEBIAN/control
    dpkg-deb -Znone --build old old.deb
}

# runs_installed_program USER
runs_installed_program() { same "$(root "readlink /proc/\$(pgrep --oldest --uid $1 potluck)/exe")" /usr/bin/potluck; }

upgrades() {
    install_deb "$DEB"
    patiently runs_installed_program potluck
    patiently runs_installed_program ann
    backs_up
    restart
    backs_up
    restores
    is_well
}

is_removed_and_comes_back() {
    ends 0 root 'dpkg --remove potluck'
    says 'potluck leave'
    ends 1 root 'pgrep --uid potluck'
    restart
    install_deb "$DEB"
    patiently runs_installed_program ann
    backs_up
    is_well
}

case_the_deb_upgrades_a_member_of_0_6() {
    club
    new_guest
    make_old_deb
    install_deb old.deb
    same "$(ann 'potluck --version')" 'potluck 0.6.0'
    joins
    upgrades
    is_removed_and_comes_back
}
