"""Users' Python functions, named in a config as `module:function`."""
