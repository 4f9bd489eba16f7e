"""The registry of what Holdfast needs from other packages beyond their public interfaces.

torch_table, framework_tables   private names, by the feature that needs them, and the tested versions
guarded_names                   uses of names that only some supported releases of torch have
other_names                     private names of Python and of smaller libraries
patch_table                     every replaced function or attribute, with its reason and its test
"""
